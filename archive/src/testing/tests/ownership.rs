//! Only one cluster writes to a target.

use super::{LONG_MS, assert_fails};
use crate::ErrorKind::Invalid;
use crate::cluster::{Host, Settings};
use crate::control;
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::run;
use crate::testing::model::cluster::{Cluster, RAFT, settings};
use crate::testing::model::keyspace::put;
use futures_util::future::join;
use std::collections::BTreeSet;

#[test]
fn one_of_two_racing_clusters_gets_the_target() {
    let race = async || {
        let clusters = [&Bucket::default(); 2].map(|bucket| Cluster::new(bucket.clone()));
        let [one, other] =
            clusters.each_ref().map(|it| control::start(&it.node, settings(LONG_MS)));
        let (one, other) = join(one, other).await;
        let is_running = clusters.each_ref().map(|it| it.node.record().is_running);
        assert_eq!(is_running, [one.is_ok(), one.is_err()]);
        assert_fails(one.and(other), Invalid, "holds the archive of another cluster");
        is_running
    };
    assert_eq!(BTreeSet::from_iter((0..12).map(|seed| run(seed, race()))).len(), 2);
}

#[test]
fn copy_of_the_cluster_leaves_the_archive_alone() {
    run(0, async {
        let mut original = Cluster::archived(Bucket::default(), settings(4000)).await;
        let disks = original.state().clone();
        original.work(2).await;
        let mut copy = original.start_copy(disks);
        copy.write(RAFT, [put(99, 16)]);
        copy.until_problem("another copy of this cluster").await;
        assert!(copy.workers.iter().all(|worker| worker.uploaded_bytes() == 0));
        original.work(1).await;
        original.check_windows().await;
    });
}

/// The original's next catalog has been deleted by then, so its conditional put succeeds.
#[test]
fn paused_cluster_commits_nothing_after_its_copy_has_taken_over() {
    run(0, async {
        let mut original = Cluster::archived(Bucket::default(), settings(4000)).await;
        original.pass(100).await;
        original.pause_leader(30_000, LONG_MS);
        let (paused_ms, disks) = (original.node.now_ms(), original.state().clone());
        let mut copy = original.start_copy(disks);

        copy.work(2).await;
        original.until_problem("another copy of this cluster").await;
        assert!(original.node.record().report.committed_ms <= paused_ms);
        copy.work(1).await;
        copy.check_windows().await;
    });
}

#[test]
fn start_refuses_unsuitable_targets_and_settings() {
    run(0, async {
        let (cluster, good) = (Cluster::new(Bucket::default()), || settings(LONG_MS));
        let refuse = async |settings, text| {
            assert_fails(control::start(&cluster.node, settings).await, Invalid, text);
        };
        refuse(settings(0), "--keep must be").await;
        refuse(settings(u64::MAX), "--keep must be").await;
        refuse(Settings { interval_ms: Some(0), ..good() }, "--interval must be").await;
        refuse(Settings { bandwidth_bytes: 0, ..good() }, "--bandwidth must be").await;
        cluster.bucket.lock().contents.files.insert("notes".into(), "text".into());
        refuse(good(), "has other files").await;
        cluster.bucket.lock().contents.files.clear();
        cluster.bucket.lock().ignores_conditions = true;
        refuse(good(), "ignores conditional puts").await;
        cluster.bucket.lock().ignores_conditions = false;
        cluster.state().buckets.insert(2, Bucket::default());
        refuse(good(), "node 2: /bucket/ does not hold this cluster's archive").await;
        cluster.state().buckets.clear();
        assert!(!cluster.node.record().is_running);
        // The failures have left no claim, so the retry can have a key.
        cluster.bucket.lock().contents.key = Some(crate::Key::new([7; 32]));
        control::start(&cluster.node, good()).await.unwrap();
        refuse(Settings { target: "/other".into(), ..good() }, "already has an archive").await;
    });
}
