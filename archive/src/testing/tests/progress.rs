//! Windows under outages and races.

use super::{LONG_MS, assert_fails};
use crate::cluster::{Host, Settings};
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::run;
use crate::testing::model::cluster::{Cluster, QUORUM, RAFT, settings};
use crate::testing::model::keyspace::{deletion, put};
use crate::{ErrorKind, control};

/// Returns a cluster whose bucket is down, and that has discarded changes.
async fn overflowed(keep_ms: u64) -> Cluster {
    let settings = Settings { backlog_bytes: Some(500), ..settings(keep_ms) };
    let mut cluster = Cluster::archived(Bucket::default(), settings).await;
    cluster.bucket.lock().is_down = true;
    cluster.write(RAFT, (0..30).map(|it| put(it, 16)));
    cluster.until_problem("exceeded --backlog").await;
    cluster.until("smaller backlog", |it| it.node.record().report.backlog_bytes == 0).await;
    cluster
}

#[test]
fn outage_within_the_backlog_leaves_no_hole() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        cluster.bucket.lock().is_full = true;
        cluster.write(RAFT, (0..30).map(|it| put(it, 16)));
        cluster.until_problem("the bucket is full").await;
        assert!(!control::flush(&cluster.node, None).await);
        assert!(cluster.node.record().report.backlog_bytes > 30 * 16);
        control::start(&cluster.node, settings(LONG_MS + 1000)).await.unwrap();
        cluster.elect();
        cluster.bucket.lock().is_full = false;
        cluster.catch_up().await;
        assert_eq!(cluster.report(RAFT).windows.len(), 1);
        assert_eq!(cluster.snapshot().open().await.unwrap().keep_ms(), Some(LONG_MS + 1000));
        cluster.check_windows().await;
    });
}

#[test]
fn exceeded_backlog_leaves_a_hole_that_a_new_base_closes() {
    run(0, async {
        let mut cluster = overflowed(LONG_MS).await;

        cluster.bucket.lock().is_down = false;
        cluster.catch_up().await;
        let [before, after] = cluster.report(RAFT).windows[..] else { panic!("no hole") };
        let result = cluster.snapshot().restore("raft", Some(before.last_ms + 1)).await;
        assert_fails(result, ErrorKind::OutsideWindow, &format!("{before}, and from {after}"));
        cluster.check_windows().await;
    });
}

#[test]
fn long_outage_never_prunes_the_last_point() {
    run(0, async {
        let mut cluster = overflowed(2000).await;
        cluster.until_problem("nothing was archived after").await;
        let protected_ms = cluster.report(RAFT).protected_ms;
        // Commits and sweeps resume, but no base succeeds.
        cluster.state().fails_scans = true;
        cluster.write(QUORUM, [put(1, 16)]);
        cluster.bucket.lock().is_down = false;
        cluster.until_problem("is archived only up to").await;
        cluster.pass(8000).await;
        assert!(cluster.report(RAFT).protected_ms.abs_diff(protected_ms) <= 2000);
        assert_eq!([RAFT, QUORUM].map(|id| cluster.report(id).base_count), [1, 1]);
        cluster.check_windows().await;
    });
}

#[test]
fn flush_and_stop_do_not_wait_for_the_next_round() {
    run(0, async {
        let mut cluster = Cluster::new(Bucket::default());
        cluster.create("raft", "raft", 2);
        cluster.start(Settings { interval_ms: None, ..settings(LONG_MS) }).await;
        cluster.write(RAFT, [put(1, 16)]);
        assert!(control::flush(&cluster.node, Some(RAFT)).await);
        assert_eq!(cluster.snapshot().restore("raft", None).await.unwrap().len(), 1);
        cluster.write(RAFT, [put(2, 16)]);
        assert!(control::stop(&cluster.node, false).await.unwrap());
        assert_eq!(cluster.snapshot().restore("raft", None).await.unwrap().len(), 2);
    });
}

#[test]
fn stop_that_would_lose_changes_requires_force() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        cluster.bucket.lock().is_full = true;
        cluster.until_problem("the bucket is full").await;
        (0..9).for_each(|it| _ = cluster.create(&format!("new{it}"), "raft", 1));
        let result = control::stop(&cluster.node, false).await;
        for part in [r#"lack "raft" after 20"#, r#"all of "new6", and 2 more;"#] {
            assert_fails(result.clone(), ErrorKind::Invalid, part);
        }
        assert!(cluster.node.record().is_running);
        assert_eq!(control::stop(&cluster.node, true).await, Ok(false));
        let (record, archive) = (cluster.node.record(), cluster.snapshot().open().await.unwrap());
        assert!(!record.is_running);
        assert_eq!(archive.committed_ms(), Some(record.report.committed_ms));
    });
}

/// The purge gives the leaf the digest that it had before the scan.
#[test]
fn write_during_a_scan_does_not_outlive_its_purge() {
    run(0, async {
        let mut cluster = Cluster::new(Bucket::default());
        let id = cluster.create("quorum", "quorum", 1);
        cluster.write(id, [put(0, 16)]);
        cluster.state().keyspaces[0].quorum.racing = Some(put(3, 16));
        cluster.start(settings(LONG_MS)).await;
        assert_eq!(cluster.snapshot().restore("quorum", None).await.unwrap().len(), 2);
        cluster.write(id, [deletion(3)]);
        cluster.state().keyspaces[0].quorum.repair();
        cluster.catch_up().await;
        cluster.check_windows().await;
    });
}

#[test]
fn base_that_outlasts_sweeps_and_leaders_keeps_its_files() {
    run(0, async {
        let mut cluster = Cluster::with_memory(Bucket::default(), 1 << 20);
        cluster.write(cluster.create("raft", "raft", 32), (120..520).map(|it| put(it, 8)));
        cluster.state().scan_delay_ms = 3000;
        control::start(&cluster.node, settings(2000)).await.unwrap();
        cluster.until("progress", |it| it.report(RAFT).pending_percent > Some(30)).await;
        cluster.elect();
        cluster
            .until("base", |it| {
                assert!(it.report(RAFT).pending_percent.is_none_or(|percent| percent > 30));
                it.report(RAFT).base_count > 0
            })
            .await;
        cluster.check_point("raft", None).await;
    });
}
