//! Single nodes and tablets that fail, while the others work.

use super::LONG_MS;
use crate::cluster::Host;
use crate::control;
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::{run, take_count};
use crate::testing::model::cluster::{Cluster, RAFT, settings};
use crate::testing::model::keyspace::put;

/// Returns a cluster with one raft tablet, which node 0 uploads.
async fn with_one_tablet() -> Cluster {
    let mut cluster = Cluster::with_memory(Bucket::default(), 1 << 20);
    cluster.create("raft", "raft", 1);
    cluster.start(settings(LONG_MS)).await;
    cluster
}

#[test]
fn leader_abdicates_only_if_another_node_can_use_the_target() {
    run(0, async {
        let mut cluster = with_one_tablet().await;
        cluster.bucket.lock().is_down = true;
        cluster.pass(10_000).await;
        cluster.bucket.lock().is_down = false;
        cluster.catch_up().await;
        assert_eq!(cluster.state().abdication_count, 0);

        cluster.state().buckets.insert(3, Bucket::default());
        cluster.elect_node(3);
        cluster.pass(60_000).await;
        assert!((1..=5).contains(&cluster.state().abdication_count));
        cluster.elect_node(1);
        cluster.until_problem("node 3: /bucket/ does not hold").await;
        assert!(control::flush(&cluster.node, None).await);
    });
}

#[test]
fn node_whose_uploads_stall_loses_its_tablets_for_longer_each_time() {
    run(0, async {
        let mut cluster = with_one_tablet().await;
        cluster.state().log_delays_ms = [LONG_MS, 0, 0, 0];
        let mut stall_count = 0;
        for _ in 0..30 {
            let started_ms = cluster.node.now_ms();
            cluster.work(1).await;
            let lag_ms = cluster.node.now_ms() - started_ms;
            assert!(lag_ms < 30_000, "{lag_ms}");
            stall_count += u32::from(lag_ms > 20_000);
        }
        assert!((2..=4).contains(&stall_count), "{stall_count}");
    });
}

#[test]
fn log_advances_if_all_nodes_are_slow() {
    run(0, async {
        let mut cluster = with_one_tablet().await;
        cluster.state().log_delays_ms = [30_000; 4];
        cluster.work(3).await;
    });
}

#[test]
fn unavailable_tablet_repeats_no_uploads_and_excludes_no_node() {
    run(0, async {
        let mut cluster = with_one_tablet().await;
        let id = cluster.create("quorum", "quorum", 4);
        cluster.state().without_majority = Some((id, 0));
        cluster.write(id, (0..40).map(|it| put(it, 16)));
        cluster.until_problem("no majority").await;
        assert!(take_count("scanned entries") > 0);
        cluster.pass(20_000).await;
        assert_eq!(take_count("scanned entries"), 0);
        for _ in 0..4 {
            let before = cluster.workers[0].uploaded_bytes();
            cluster.write(RAFT, [put(1, 256)]);
            assert!(control::flush(&cluster.node, None).await);
            assert!(cluster.workers[0].uploaded_bytes() > before + 256);
        }
        cluster.state().without_majority = None;
        cluster.catch_up().await;
        cluster.check_windows().await;
    });
}

#[test]
fn other_nodes_replace_one_that_has_lost_the_target() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        let unmounted = Bucket::default();
        cluster.elect_node(1);
        cluster.state().buckets.insert(0, unmounted.clone());
        // The node opens its target again after this time.
        cluster.pass(30_000).await;
        cluster.write(RAFT, (0..20).map(|it| put(it, 16)));
        cluster.until_problem("node 0: /bucket/ does not hold").await;
        assert!(control::flush(&cluster.node, None).await);
        assert!(unmounted.lock().contents.files.is_empty());
        cluster.state().buckets.clear();
        cluster.catch_up().await;
        cluster.check_windows().await;
    });
}

#[test]
fn first_commit_after_an_outage_clears_its_errors() {
    for seed in 0..4 {
        run(seed, async {
            let mut cluster = Cluster::archived(Bucket::default(), settings(4000)).await;
            cluster.bucket.lock().is_down = true;
            cluster.write(RAFT, (0..20).map(|it| put(it, 16)));
            cluster.until_problem("nothing was archived").await;
            let committed_ms = |it: &Cluster| it.node.record().report.committed_ms;
            let before_ms = committed_ms(&cluster);
            cluster.bucket.lock().is_down = false;
            cluster.until("commit", |it| committed_ms(it) > before_ms).await;
            assert_eq!(cluster.node.record().report.errors, [""; 0]);
        });
    }
}

#[test]
fn node_with_an_error_is_checked_several_times_per_round() {
    run(0, async {
        let (mut cluster, other) = (with_one_tablet().await, Bucket::default());
        other.lock().is_down = true;
        cluster.state().buckets.insert(3, other);
        cluster.elect_node(1);
        cluster.until_problem("node 3: the bucket is down").await;
        take_count("request in an outage");
        cluster.pass(4000).await;
        assert!((6..=10).contains(&take_count("request in an outage")));
    });
}
