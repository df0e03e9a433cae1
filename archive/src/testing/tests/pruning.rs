//! Sweeps while other work is blocked.

use super::LONG_MS;
use crate::format::file::{FILES, File};
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::{run, take_count};
use crate::testing::model::cluster::{Cluster, QUORUM, RAFT, settings};
use crate::testing::model::keyspace::put;

#[test]
fn full_bucket_is_swept_early_and_once() {
    run(0, async {
        let mut cluster = Cluster::new(Bucket::default());
        cluster.create("raft", "raft", 1);
        cluster.start(settings(LONG_MS)).await;
        cluster.work(3).await;
        let used_bytes = cluster.bucket.lock().used_bytes();
        cluster.bucket.lock().quota_bytes = Some(used_bytes + 20_000);
        let unlisted = File { sequence: 0, id: 0, bytes: 20_000 }.name();
        cluster.bucket.lock().contents.files.insert(unlisted, vec![0; 20_000].into());
        take_count("sweep");
        cluster.work(2).await;
        assert_eq!((take_count("sweep"), cluster.report(RAFT).windows.len()), (1, 1));

        cluster.bucket.lock().is_full = true;
        cluster.pass(30_000).await;
        assert_eq!(take_count("sweep"), 1);
        cluster.check_windows().await;
    });
}

#[test]
fn base_that_waits_for_a_tablet_does_not_delay_pruning() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(4000)).await;
        cluster.state().without_majority = Some((QUORUM, 0));
        cluster.write(QUORUM, (0..20).map(|it| put(it, 16)));
        cluster.until_problem("no majority").await;
        let (before, id) = (cluster.snapshot().files, cluster.create("brief", "raft", 1));
        cluster.write(id, [put(0, 16)]);
        cluster.until("base", |it| it.report(id).base_count > 0).await;
        let mut added = cluster.bucket.lock().invariants.needed.clone();
        added.retain(|name| name.starts_with(FILES) && !before.contains_key(name));
        assert!(!added.is_empty());
        cluster.drop_keyspace(id);
        let is_pruned = |it: &Cluster| !it.snapshot().files.keys().any(|name| added.contains(name));
        cluster.until("pruning", is_pruned).await;

        // The base lists the files of its other tablet only now.
        cluster.state().without_majority = None;
        cluster.catch_up().await;
        cluster.check_windows().await;
    });
}
