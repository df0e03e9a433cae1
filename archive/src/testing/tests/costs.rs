//! The reads and the uploads of backups.

use super::LONG_MS;
use crate::cluster::{Host, Settings};
use crate::control;
use crate::format::catalog::{BASE_COUNT_MAX, Base, Chain};
use crate::format::slice::{LAYER_COUNT_MAX, Slice};
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::{run, take_count};
use crate::testing::model::cluster::{Cluster, settings};
use crate::testing::model::keyspace::put;

#[test]
fn backup_reads_changed_leaves_and_uploads_changed_entries() {
    run(0, async {
        let mut cluster = Cluster::with_memory(Bucket::default(), 4 << 20);
        let id = cluster.create("quorum", "quorum", 4);
        cluster.state().keyspaces[0].quorum.extra_leaf_bits = 5;
        cluster.write(id, (1000..3000).map(|it| put(it, 512)));
        cluster.start(settings(LONG_MS)).await;
        let costs = || (take_count("scanned entries"), take_count("stored bytes"));
        let (count, full_bytes) = costs();
        assert!(count == 2000 && full_bytes > 2000 * 512, "{count} {full_bytes}");

        cluster.catch_up().await;
        let (count, bytes) = costs();
        assert!(count == 0 && bytes < full_bytes / 200, "{count} {bytes}");

        cluster.write(id, (1000..1020).map(|it| put(it, 512)));
        cluster.catch_up().await;
        let (count, bytes) = costs();
        assert!(count < 200 && bytes < full_bytes / 50, "{count} {bytes}");
        assert!((20 * 512..bytes).contains(&cluster.report(id).base_uploaded_bytes));
        cluster.check_point("quorum", None).await;
    });
}

#[test]
fn layers_are_merged_at_their_limit() {
    run(0, async {
        let mut cluster = Cluster::with_memory(Bucket::default(), 1 << 20);
        let id = cluster.create("quorum", "quorum", 1);
        cluster.write(id, (0..60).map(|it| put(it, 16)));
        cluster.start(settings(LONG_MS)).await;
        let mut counts = Vec::new();
        for _ in 0..2 * LAYER_COUNT_MAX {
            cluster.work(1).await;
            cluster.check_point("quorum", None).await;
            let bucket = cluster.bucket.lock();
            let chain = bucket.invariants.catalog.keyspaces[&id].open.as_ref().unwrap();
            let page = chain.bases.last().unwrap().pages[0].file.name();
            counts.push(bucket.contents.json::<Vec<Slice>>(&page)[0].layers.len());
        }
        counts.sort_unstable();
        assert!(matches!(counts[..], [2, .., LAYER_COUNT_MAX]), "{counts:?}");
    });
}

#[test]
fn uploads_use_the_bandwidth_and_no_more() {
    run(0, async {
        let (mut cluster, rate) = (Cluster::with_memory(Bucket::default(), 1 << 20), 256 << 10);
        let id = cluster.create("raft", "raft", 1);
        cluster.start(Settings { bandwidth_bytes: rate, ..settings(LONG_MS) }).await;
        cluster.write(id, (0..128).map(|it| put(it, 16 << 10)));
        let (written_ms, mut totals) = (cluster.node.now_ms(), Vec::new());
        while cluster.report(id).protected_ms <= written_ms {
            totals.push(cluster.workers[0].uploaded_bytes());
            assert!(totals.len() <= 12, "{totals:?}");
            cluster.pass(1000).await;
        }
        assert!(totals.len() >= 8, "{totals:?}");
        assert!(totals.windows(4).all(|it| it[3] - it[0] < 4 * rate), "{totals:?}");
    });
}

#[test]
fn base_yields_to_clients() {
    let busy = Some(64 << 10);
    for (rate, bandwidth_bytes, is_slow) in
        [(None, 32 << 20, false), (busy, 32 << 20, true), (busy, 33 << 20, false)]
    {
        run(0, async {
            let mut cluster = Cluster::with_memory(Bucket::default(), 1 << 20);
            cluster.write(cluster.create("raft", "raft", 1), (0..64).map(|it| put(it, 16 << 10)));
            cluster.state().scan_rate_max = rate;
            let started_ms = cluster.node.now_ms();
            cluster.start(Settings { bandwidth_bytes, ..settings(LONG_MS) }).await;
            assert_eq!(cluster.node.now_ms() - started_ms > 15_000, is_slow);
        });
    }
}

#[test]
fn busy_log_gets_a_limited_number_of_bases() {
    let chain =
        Chain { bases: vec![Base::default()], end: 9000, new_bytes: u64::MAX, ..Chain::default() };
    assert!(chain.has_long_log(9 * BASE_COUNT_MAX) && !chain.has_long_log(10 * BASE_COUNT_MAX));
}

#[test]
fn commits_prune_catalogs_without_listing_them() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        let sequence = |it: &Cluster| it.bucket.lock().invariants.catalog.sequence;
        let first = sequence(&cluster);
        take_count("listing of catalogs");
        cluster.until("commits", |it| sequence(it) > first + 30).await;
        assert_eq!(take_count("listing of catalogs"), 0);
        assert!(cluster.snapshot().names("catalogs").len() <= 5);
    });
}

#[test]
fn failed_sweeps_back_off() {
    run(0, async {
        let mut cluster = Cluster::new(Bucket::default());
        cluster.start(settings(2000)).await;
        cluster.bucket.lock().denies_deletes = true;
        cluster.until_problem("cannot prune: access denied").await;
        cluster.pass(40_000).await;
        assert_eq!(take_count("sweep"), 4);
        cluster.bucket.lock().denies_deletes = false;
        cluster.catch_up().await;
    });
}

#[test]
fn base_of_one_tablet_uses_all_replicas_and_resumes_after_a_change_of_leader() {
    run(0, async {
        let mut cluster = Cluster::with_memory(Bucket::default(), 4 << 20);
        let id = cluster.create("quorum", "quorum", 1);
        cluster.state().part_count_min = Some(64);
        cluster.write(id, (1000..3000).map(|it| put(it, 8192)));
        let settings = Settings { bandwidth_bytes: 256 << 10, ..settings(LONG_MS) };
        control::start(&cluster.node, settings).await.unwrap();
        let uploaded =
            |it: &Cluster| Vec::from_iter(it.workers.iter().map(|it| it.uploaded_bytes()));
        cluster.until("uploads", |it| uploaded(it).iter().sum::<u64>() > 1600 * 8192).await;
        assert_eq!(uploaded(&cluster).iter().filter(|bytes| **bytes > 300 * 8192).count(), 3);
        cluster.elect();
        cluster.until("the base", |it| !it.report(id).windows.is_empty()).await;
        let count = take_count("scanned entries");
        assert!(count < 3200, "{count} entries were read for 2000");
    });
}
