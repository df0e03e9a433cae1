//! Node backups from before and after splits.

use super::fixture::{Fixture, keys};
use treering_replication::base::ids::TabletId;
use treering_replication::quorum::metrics::TABLETS_REBUILDING;
use treering_replication::quorum::offline::{NodeStore, ReadError, merge};
use treering_replication::storage::Key;

fn back_up(it: &Fixture, node: u64) -> NodeStore {
    NodeStore::new(it.copy_store(node).db().clone(), node.to_string())
}

/// Returns the keys that have a value after merging the backups.
fn live_keys(it: &Fixture, backups: &[&NodeStore]) -> Vec<Key> {
    let sources = backups.iter().flat_map(|backup| backup.sources(it.id, true).unwrap());
    let mut keys = Vec::new();
    let merged = merge(sources.collect(), it.keyspace().settings(), |key, record| {
        keys.extend(record.siblings().iter().any(|it| it.value.is_some()).then_some(key));
        Ok::<_, ReadError>(())
    });
    merged.map(|()| keys).unwrap()
}

#[test]
#[ignore = "ci"]
fn backups_of_different_counts_lose_and_revive_nothing() {
    let (mut it, keys) = (Fixture::new(4), keys("oak", 40));
    it.write(&keys, Some("leaf"));
    let oldest = back_up(&it, 1);
    it.purge(&keys[30..]);
    let unsplit = back_up(&it, 2);
    it.fail_state_writes(2);
    it.split(4);
    // Only some of the new tablets get a watermark of their own.
    let late = self::keys("elm", 20);
    it.write(&late[..1], Some("leaf"));
    let with_late_key = back_up(&it, 1);
    it.purge(&late[..1]);
    let (split, with_old_state) = (back_up(&it, 1), back_up(&it, 2));
    it.mini.failing.clear();
    it.move_replicas(3, 4);
    let dropped = back_up(&it, 3);

    assert_eq!(live_keys(&it, &[&oldest, &unsplit]), keys[..30]);
    assert_eq!(live_keys(&it, &[&oldest, &with_late_key, &split]), keys[..30]);
    assert_eq!(live_keys(&it, &[&with_old_state, &with_late_key, &oldest]), keys[..30]);
    assert_eq!(live_keys(&it, &[&dropped, &split]), keys[..30]);
}

#[test]
fn rebuild_markers_are_inherited_overridden_and_widened() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
    let rebuilding =
        |it: &Fixture| Vec::from_iter(back_up(it, 3).rebuilding_tablets(it.id).unwrap());
    let start_rebuild = |it: &mut Fixture| {
        it.find_corruption(3, &keys[19]);
        it.mini.partition(&[3], &[1, 2]);
        it.wait("the drop", |it| it.records(3).len() < keys.len());
    };
    it.write(&keys, Some("leaf"));
    start_rebuild(&mut it);
    it.split(2);
    assert_eq!(rebuilding(&it), [0, 1].map(TabletId));
    it.mini.cut.clear();
    it.wait("the rebuild", |it| it.gauge(TABLETS_REBUILDING) == 0);
    assert_eq!(rebuilding(&it), []);

    // A tablet that was just rebuilt ignores corruption.
    it.mini.advance_time(20_000_000);
    it.fail_state_writes(3);
    it.split(8);
    start_rebuild(&mut it);
    assert_eq!(rebuilding(&it), [TabletId(1)], "the stored state has 2 tablets");
}
