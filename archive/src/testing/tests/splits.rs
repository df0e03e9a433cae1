//! Tablets that split while they are archived.

use super::LONG_MS;
use crate::cluster::{Host, Settings};
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::{run, take_count};
use crate::testing::model::cluster::{Cluster, QUORUM, RAFT, settings};
use crate::testing::model::keyspace::put;

#[test]
fn window_spans_splits_during_outages_and_failovers() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        let starts = |it: &Cluster| {
            [RAFT, QUORUM]
                .map(|id| Vec::from_iter(it.report(id).windows.iter().map(|it| it.first_ms)))
        };
        let (first_starts, mut times_ms) = (starts(&cluster), Vec::new());
        for round in 0..4 {
            cluster.bucket.lock().is_down = round % 2 == 0;
            for step in 0..3 {
                for id in [RAFT, QUORUM] {
                    (0..20).for_each(|number| cluster.write(id, [put(number, 16)]));
                    match step {
                        0 => cluster.split(id),
                        _ => cluster.state().keyspaces[id as usize].follow_splits(step),
                    }
                }
                if round >= 2 {
                    cluster.elect();
                }
                cluster.pass(2500).await;
                times_ms.push(cluster.node.now_ms() - 1);
            }
            cluster.bucket.lock().is_down = false;
            cluster.catch_up().await;
            cluster.check_point("quorum", None).await;
        }
        assert_eq!(starts(&cluster), first_starts);
        for at_ms in times_ms {
            cluster.check_point("raft", Some(at_ms)).await;
        }
        cluster.until("release", |it| it.node.record().report.backlog_bytes == 0).await;
    });
}

#[test]
fn split_uploads_only_the_slice_that_it_divides() {
    run(0, async {
        let mut cluster = Cluster::with_memory(Bucket::default(), 400 << 10);
        let id = cluster.create("quorum", "quorum", 1);
        cluster.state().keyspaces[0].quorum.extra_leaf_bits = 5;
        cluster.write(id, (1000..3000).map(|it| put(it, 512)));
        cluster.start(Settings { interval_ms: Some(30_000), ..settings(LONG_MS) }).await;
        let costs = || (take_count("scanned entries"), take_count("stored bytes"));
        let (_, full_bytes) = costs();
        cluster.split(id);
        for replica in 0..3 {
            cluster.state().keyspaces[0].follow_splits(replica);
            cluster.write(id, (1000..1005).map(|it| put(it, 512)));
            cluster.catch_up().await;
            let (count, bytes) = costs();
            assert!(count < 400 && bytes < full_bytes / 10, "{count} {bytes} {full_bytes}");
            cluster.check_point("quorum", None).await;
        }
    });
}
