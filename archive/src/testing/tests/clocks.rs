//! Clocks that jump and are corrected.

use super::LONG_MS;
use crate::cluster::Host;
use crate::control;
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::run;
use crate::testing::model::cluster::{Cluster, QUORUM, RAFT, settings};
use crate::testing::model::keyspace::put;

const MONTH_MS: u64 = 30 * 24 * 3_600_000;

/// Writes to a raft keyspace, and requires the write and all earlier ones in the next point only.
async fn check_write_is_restorable(cluster: &mut Cluster) {
    cluster.catch_up().await;
    let (before, before_ms) = (cluster.latest_entries(RAFT), cluster.report(RAFT).protected_ms);
    cluster.pass(4000).await;
    cluster.write(RAFT, [put(1, 16), put(2, 16)]);
    cluster.catch_up().await;
    let (snapshot, report) = (cluster.snapshot(), cluster.report(RAFT));
    assert!(report.protected_ms <= cluster.node.now_ms(), "{report:?}");
    assert_eq!(snapshot.restore("raft", None).await.unwrap(), cluster.latest_entries(RAFT));
    assert_eq!(snapshot.restore("raft", Some(before_ms)).await.unwrap(), before);
    let points = snapshot.open().await.unwrap().points(None, None).await.unwrap();
    assert!(points.iter().all(|point| point.loss.is_none()));
}

/// Returns a cluster whose clocks were ahead, and the last time before that.
async fn corrected(ahead_ms: u64) -> (Cluster, u64) {
    let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
    let starts = |it: &Cluster| [RAFT, QUORUM].map(|id| it.report(id).windows[0].first_ms);
    let (before, jumped_ms) = (starts(&cluster), cluster.node.now_ms());
    cluster.state().epoch_ms += ahead_ms;
    cluster.elect();
    cluster.work(3).await;
    assert_eq!(starts(&cluster), before);
    cluster.check_windows().await;
    // An outage must not hide the jump.
    cluster.bucket.lock().is_down = true;
    cluster.write(RAFT, [put(98, 16)]);
    cluster.pass(40_000).await;
    cluster.bucket.lock().is_down = false;
    cluster.catch_up().await;
    cluster.state().epoch_ms -= ahead_ms;
    (cluster, jumped_ms)
}

async fn until_shifted(cluster: &mut Cluster) {
    let is_present = |it: &Cluster, id| it.report(id).protected_ms <= it.node.now_ms();
    cluster.until("true reports", |it| is_present(it, RAFT) && is_present(it, QUORUM)).await;
}

#[test]
fn writes_become_restorable_after_the_clocks_were_ahead() {
    run(0, async {
        let (mut cluster, jumped_ms) = corrected(MONTH_MS).await;
        let first_ms = cluster.report(RAFT).windows[0].first_ms;
        let entry = put(99, 16);
        [RAFT, QUORUM].into_iter().for_each(|id| cluster.write(id, [entry.clone()]));
        until_shifted(&mut cluster).await;
        check_write_is_restorable(&mut cluster).await;
        assert!(cluster.snapshot().restore("quorum", None).await.unwrap().contains(&entry));
        assert!(cluster.node.record().warnings()[0].contains("\"raft\" are ahead of the time"));

        cluster.elect();
        check_write_is_restorable(&mut cluster).await;
        let [before, _] = cluster.report(RAFT).windows[..] else { panic!("no hole") };
        assert!(before.first_ms == first_ms && before.last_ms <= jumped_ms, "{before}");
        let archive = cluster.snapshot().open().await.unwrap();
        for (at_ms, has_loss) in [(before.last_ms, false), (jumped_ms + MONTH_MS + 20_000, true)] {
            let points = archive.points(Some("raft"), Some(at_ms)).await.unwrap();
            assert_eq!(points[0].loss.is_some(), has_loss, "{at_ms}");
        }
        assert!(control::stop(&cluster.node, false).await.unwrap());
    });
}

#[test]
fn hole_of_a_jump_remains_after_the_time_has_caught_up() {
    run(0, async {
        let (mut cluster, jumped_ms) = corrected(100_000).await;
        cluster.pass(150_000).await;
        check_write_is_restorable(&mut cluster).await;
        assert_eq!(cluster.node.record().shift, None);
        let archive = cluster.snapshot().open().await.unwrap();
        for (id, name) in [(RAFT, "raft"), (QUORUM, "quorum")] {
            assert!(cluster.report(id).windows[0].last_ms <= jumped_ms, "{name}");
            let points = archive.points(Some(name), Some(jumped_ms + 20_000)).await.unwrap();
            assert!(points[0].loss.is_some(), "{name}");
        }
    });
}

#[test]
fn restore_reports_the_writes_that_it_lacks_until_the_upgrade_is_finalized() {
    run(0, async {
        let (mut cluster, jumped_ms) = corrected(MONTH_MS).await;
        cluster.state().is_upgrading = true;
        cluster.write(RAFT, [put(99, 16)]);
        cluster.until_problem("after `treering upgrade finalize`").await;
        cluster.until("a true lag", |it| it.report(RAFT).protected_ms <= jumped_ms).await;
        let points = cluster.snapshot().open().await.unwrap().points(Some("raft"), None).await;
        assert!(points.unwrap()[0].loss.as_ref().unwrap().contains("may lack writes after"));
    });
}

#[test]
fn new_archive_shifts_versions_until_the_time_reaches_them() {
    run(0, async {
        let mut cluster = Cluster::new(Bucket::default());
        cluster.create("raft", "raft", 2);
        cluster.state().epoch_ms += 100_000;
        cluster.write(RAFT, (0..20).map(|it| put(it, 16)));
        cluster.state().epoch_ms -= 100_000;
        cluster.start(settings(LONG_MS)).await;
        check_write_is_restorable(&mut cluster).await;
        assert_eq!(cluster.node.record().warnings().len(), 1);
        cluster.until("the end of the shift", |it| it.node.record().warnings().is_empty()).await;
        cluster.until("a new base", |it| it.report(RAFT).windows.len() == 2).await;
        cluster.pass(20_000).await;
        check_write_is_restorable(&mut cluster).await;
        cluster.check_point("raft", None).await;
    });
}

#[test]
fn clocks_that_were_behind_lose_no_point_and_raise_no_version() {
    run(0, async {
        let mut cluster = Cluster::archived(Bucket::default(), settings(LONG_MS)).await;
        let [window] = cluster.report(RAFT).windows[..] else { panic!("no window") };
        cluster.state().epoch_ms -= MONTH_MS;
        cluster.until("a shift", |it| it.node.record().shift.is_some()).await;
        cluster.pass(10_000).await;
        cluster.state().epoch_ms += MONTH_MS;
        check_write_is_restorable(&mut cluster).await;
        assert_eq!(cluster.node.record().shift, None);
        assert_eq!(cluster.report(RAFT).windows[0].first_ms, window.first_ms);
        cluster.check_point("raft", Some(window.last_ms)).await;
        cluster.check_point("raft", None).await;
    });
}
