//! Files that are missing or corrupt.

use super::{LONG_MS, assert_fails};
use crate::cluster::Host;
use crate::format::file::{FILES, catalog_name};
use crate::restore::Archive;
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::run;
use crate::testing::model::cluster::{Cluster, QUORUM, RAFT, settings};
use crate::testing::model::keyspace::put;
use crate::{ErrorKind, control};
use std::sync::Arc;

/// Returns the needed files that refer to no others, which are those that are not JSON.
fn leaf_files(cluster: &Cluster) -> Vec<String> {
    let bucket = cluster.bucket.lock();
    let is_leaf = |name: &&String| {
        let file = bucket.contents.files[*name].clone();
        !crate::format::envelope::open(name, name, None, file).unwrap().starts_with(b"[{")
    };
    let needed = bucket.invariants.needed.iter();
    needed.filter(|name| name.starts_with(FILES)).filter(is_leaf).cloned().collect()
}

#[test]
fn any_bad_file_is_named_and_never_restored() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        cluster.work(3).await;
        let (good, needed) = (cluster.snapshot(), cluster.bucket.lock().invariants.needed.clone());
        let expected = [good.restore("raft", None).await, good.restore("quorum", None).await];
        let mut failure_count = 0;
        for (index, name) in needed.iter().filter(|it| it.starts_with(FILES)).enumerate() {
            let mut bad = good.clone();
            let mut file = bad.files.remove(name).unwrap().to_vec();
            file[10] ^= 1;
            bad.files.extend((index % 2 == 1).then(|| (name.clone(), file.into())));
            let errors = bad.verify().await;
            assert!(matches!(&errors[..], [it] if it.contains(name)), "{name}: {errors:?}");
            for (keyspace, expected) in ["raft", "quorum"].into_iter().zip(&expected) {
                match bad.restore(keyspace, None).await {
                    Err(error) if error.message.contains(name) => failure_count += 1,
                    result => assert_eq!(&result, expected),
                }
            }
        }
        assert!(failure_count > 10, "{failure_count}");
    });
}

#[test]
fn verify_names_all_swapped_files() {
    run(0, async {
        let cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        let (names, good, mut bad) = (leaf_files(&cluster), cluster.snapshot(), cluster.snapshot());
        for (name, other) in names.iter().zip(names.iter().cycle().skip(1)) {
            bad.files.insert(name.clone(), good.files[other].clone());
        }
        let errors = bad.verify().await;
        assert!(names.len() >= 8 && errors.len() == names.len(), "{errors:?}");
        assert!(names.iter().all(|name| errors.iter().any(|it| it.contains(name))), "{errors:?}");
    });
}

#[test]
fn verify_ignores_files_that_are_pruned_meanwhile() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(2000)).await;
        let archive = Archive::open(Arc::new(cluster.bucket.clone()), None).await.unwrap().unwrap();
        cluster.work(6).await;
        assert_fails(archive.points(Some("quorum"), None).await, ErrorKind::Missing, FILES);
        archive.verify(None, |result| _ = result.unwrap()).await.unwrap();
    });
}

#[test]
fn deleted_files_are_reported_and_lead_to_new_bases() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(16_000)).await;
        for name in leaf_files(&cluster) {
            cluster.bucket.lock().contents.files.remove(&name);
        }
        cluster.until_problem("is missing or truncated").await;
        let reported_ms = cluster.node.now_ms();
        let is_new = |it: &Cluster, id| it.report(id).protected_ms > reported_ms + 4000;
        cluster.until("new bases", |it| is_new(it, RAFT) && is_new(it, QUORUM)).await;
        cluster.check_point("raft", None).await;
        cluster.check_point("quorum", None).await;
        // The problem lasts until the damaged windows have expired.
        cluster.catch_up().await;
        assert_eq!(cluster.snapshot().verify().await, [""; 0]);
    });
}

#[test]
fn deleted_log_file_becomes_a_hole_within_minutes_and_until_it_is_put_back() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        cluster.work(2).await;
        let (earlier, written_ms) = (leaf_files(&cluster), cluster.node.now_ms());
        cluster.write(RAFT, [put(99, 16)]);
        cluster.catch_up().await;
        let name = leaf_files(&cluster).into_iter().find(|it| !earlier.contains(it)).unwrap();
        let contents = cluster.bucket.lock().contents.files.remove(&name).unwrap();
        let archive = cluster.snapshot().open().await.unwrap();
        let intact_ms = archive.last_intact_ms(None, None, "").await.unwrap().unwrap();
        assert!(intact_ms.abs_diff(written_ms) <= 1, "{intact_ms} {written_ms}");

        cluster.pass(30_000).await;
        cluster.until_problem("so keyspace \"raft\" has a hole from").await;
        cluster.until("a new base", |it| it.report(RAFT).windows.len() == 2).await;
        assert_eq!(cluster.report(RAFT).windows[0].last_ms, intact_ms);
        let refusal = cluster.snapshot().open().await.unwrap().points(Some("raft"), Some(1)).await;
        assert_fails(
            refusal,
            ErrorKind::OutsideWindow,
            &cluster.report(RAFT).windows[0].to_string(),
        );
        cluster.check_windows().await;

        cluster.bucket.lock().contents.files.insert(name, contents);
        cluster.pass(30_000).await;
        cluster.catch_up().await;
        assert!(cluster.report(RAFT).windows[0].last_ms > intact_ms);
        cluster.check_windows().await;
    });
}

#[test]
fn previous_catalog_replaces_a_corrupt_one() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        cluster.work(2).await;
        cluster.elect();
        let sequence = std::mem::take(&mut cluster.bucket.lock().invariants).catalog.sequence;
        let name = catalog_name(sequence);
        cluster.bucket.lock().contents.files.insert(name.clone(), "torn".into());
        assert!(cluster.snapshot().verify().await[0].contains(&name));
        cluster.check_point("raft", None).await;
        cluster.until_problem(&name).await;
        assert!(!control::stop(&cluster.node, true).await.unwrap());
        cluster.start(settings(LONG_MS)).await;
        cluster.check_windows().await;
    });
}
