//! Merkle leaves after a split: exchanges with coarse leaves, refinement, and outside readers.

use super::fixture::{Fixture, keys};
use crate::common::{key, write};
use crate::failures::helpers::receipt;
use crate::failures::rollback::{restore, snapshot};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use treering_replication::base::ids::NodeId;
use treering_replication::quorum::leaves;
use treering_replication::quorum::metrics::{ENTRIES_EXCHANGED, TABLETS_REFINED};
use treering_replication::request::{Entry, Level};
use treering_replication::storage::{
    ColumnFamily, Store, StoreError, StoreRequest, StoreResult, token_of,
};
use treering_replication::version::Record;

/// The width of a leaf before any split, in bits.
const FIRST_SHIFT: u32 = 52;

/// Returns the sums of the version hashes on `node`, by `token >> shift`.
fn sums(it: &Fixture, node: u64, shift: u32) -> Vec<(u64, u64)> {
    let mut sums = BTreeMap::new();
    for (key, record) in it.records(node) {
        let sum = sums.entry(token_of(&key).0 >> shift).or_insert(0u64);
        *sum = sum.wrapping_add(Record::decode_stored(&record).unwrap().version_hash(&key));
    }
    sums.into_iter().collect()
}

/// Checks the leaves of `node` against its records, and returns the width of the coarsest in bits.
fn check_leaves(it: &Fixture, node: u64) -> u32 {
    let store = &*it.mini.nodes[&NodeId(node)].1;
    let leaves = leaves::read(store, it.id, it.keyspace(), 0..=u64::MAX).unwrap().unwrap();
    assert_eq!(leaves.digests, sums(it, node, leaves.shift));
    leaves.shift
}

fn block_refinement(it: &mut Fixture, node: u64) {
    it.mini.stuck.insert(NodeId(node), |call| matches!(call, StoreRequest::SumRecords { .. }));
}

#[test]
fn exchange_between_replicas_of_different_depths_finds_all_differences() {
    // In the last case, a coarse leaf is wider than a group.
    for (coarse_nodes, count) in [(&[3][..], 4u32), (&[1, 2], 4), (&[1, 2, 3], 4), (&[1, 2], 128)] {
        let (mut it, keys) = (Fixture::new(3), keys("oak", 30));
        it.write(&keys[..20], Some("leaf"));
        let old_store = snapshot(&it.mini, 3, it.id);
        it.write(&keys[10..], Some("bud"));
        coarse_nodes.iter().for_each(|node| block_refinement(&mut it, *node));
        it.mini.partition(&[3], &[1, 2]);
        restore(&mut it.mini, NodeId(3), old_store);
        it.split(count);
        let shift = |node| FIRST_SHIFT - count.ilog2() * u32::from(!coarse_nodes.contains(&node));
        it.wait("refinement", |it| (1..=3).all(|node| check_leaves(it, node) == shift(node)));
        it.mini.cut.clear();
        it.wait("anti-entropy", |it| sums(it, 3, 0) == sums(it, 1, 0));
        assert_eq!((it.records(3).len(), it.gauge(ENTRIES_EXCHANGED) >= 20), (30, true));
        (1..=3).for_each(|node| assert_eq!(check_leaves(&it, node), shift(node)));
    }
}

#[test]
fn node_that_missed_the_largest_split_catches_up() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
    it.write(&keys[..15], Some("leaf"));
    it.stop(&[3]);
    for (count, value) in [(16, "bud"), (4096, "acorn")] {
        it.split(count);
        it.write(&keys[10..], Some(value));
    }
    it.mini.start(NodeId(3));
    it.wait("refinement", |it| (1..=3).all(|node| check_leaves(it, node) == FIRST_SHIFT - 12));
    it.wait("the hints", |it| sums(it, 3, 0) == sums(it, 1, 0));
}

#[test]
fn partition_above_one_page_is_refined_while_it_is_written() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 50));
    let put = |it: &mut Fixture, sort: u32, bytes: usize| {
        let entry = Entry::put(&key("large", &sort.to_string()), vec![7; bytes]);
        receipt(it.mini.execute(1, it.id, write(vec![entry], Level::All, false)));
    };
    it.write(&keys, Some("leaf"));
    // A tenth of these go to blob files.
    (0..1500).for_each(|sort| put(&mut it, sort, if sort % 10 == 0 { 3000 } else { 1900 }));
    // The version data of many siblings exceeds the part of a record that stays in its table.
    for _ in 0..30 {
        let seen = Some(treering_replication::version::CausalContext::EMPTY);
        let entry = Entry { seen, ..Entry::put(&keys[0], vec![7; 100]) };
        receipt(it.mini.execute(1, it.id, write(vec![entry], Level::All, false)));
    }
    #[cfg(feature = "lsm")]
    {
        it.mini.nodes.get_mut(&NodeId(2)).unwrap().1 = Box::new(it.copy_store(2));
    }
    it.split(2);
    for step in 0.. {
        assert!(step < 200, "refinement must not wait for the writes to end");
        put(&mut it, step, 10);
        it.write(&keys[1..], Some("bud"));
        it.mini.advance_time(20_000);
        if it.gauge(TABLETS_REFINED) == 6 {
            break;
        }
    }
    assert_eq!([1, 2, 3].map(|node| check_leaves(&it, node)), [FIRST_SHIFT - 1; 3]);
    it.restart(1);
    it.mini.advance_time(1_000_000);
    assert_eq!(it.gauge(TABLETS_REFINED), 4, "the new process has nothing to refine");
}

#[test]
fn failed_tablet_is_retried_and_does_not_block_the_others() {
    let mut it = Fixture::new(3);
    it.write(&keys("oak", 50), Some("leaf"));
    it.mini.failing.insert(NodeId(1), |call| {
        matches!(call, StoreRequest::SumRecords { span, .. } if span.first_token().0 == 0)
            .then_some(StoreError::Failed)
    });
    it.split(4);
    it.wait("the other tablets", |it| it.gauge(TABLETS_REFINED) == 11);
    assert_eq!(check_leaves(&it, 1), FIRST_SHIFT);
    it.mini.failing.clear();
    it.wait("the retry", |it| check_leaves(it, 1) == FIRST_SHIFT - 2);
}

/// The store of node 1, which refines its leaves after a number of requests.
struct RefiningStore(RefCell<Fixture>, Cell<u32>);

impl Store for RefiningStore {
    fn execute(&self, request: &StoreRequest) -> StoreResult {
        assert!(matches!(request, StoreRequest::Scan(ColumnFamily::LeafDigests(_), ..)));
        let mut it = self.0.borrow_mut();
        if self.1.replace(self.1.get().wrapping_sub(1)) == 0 {
            it.wait("refinement", |it| it.gauge(TABLETS_REFINED) == 6);
        }
        it.mini.nodes[&NodeId(1)].1.execute(request)
    }
}

#[test]
fn roots_are_exact_whenever_the_refinement_happens() {
    for request_count in 0..10 {
        let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
        it.write(&keys, Some("leaf"));
        let unsplit = it.keyspace().clone();
        it.split(2);
        it.write(&keys[5..15], Some("bud"));
        let expected = sums(&it, 1, 63).into_iter().map(|(_, root)| root).collect();
        let (id, keyspace) = (it.id, it.keyspace().clone());
        let store = RefiningStore(RefCell::new(it), Cell::new(request_count));
        assert_eq!(leaves::roots(&store, id, &keyspace), Ok(Some(expected)));
        assert_eq!(leaves::roots(&store, id, &unsplit), Ok(None));
        assert_eq!(leaves::read(&store, id, &unsplit, 0..=9), Ok(None));
    }
}

#[test]
fn read_of_one_token_returns_its_whole_coarse_leaf() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
    it.write(&keys, Some("leaf"));
    it.split(4);
    it.write(&keys, Some("bud"));
    // This token is in the same coarse leaf as the key, but in another fine one.
    let token = keys[0].token().0 ^ (1 << (FIRST_SHIFT - 1));
    let leaves = leaves::read(&*it.mini.nodes[&NodeId(1)].1, it.id, it.keyspace(), token..=token);
    assert_eq!(leaves.unwrap().unwrap().digests, sums(&it, 1, FIRST_SHIFT)[..1]);
}

#[test]
#[ignore = "ci"]
fn exchange_finds_differences_if_a_coarse_leaf_covers_the_whole_tablet() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 30));
    it.write(&keys[..20], Some("leaf"));
    let old_store = snapshot(&it.mini, 3, it.id);
    it.write(&keys[10..], Some("bud"));
    (1..=3).for_each(|node| block_refinement(&mut it, node));
    it.mini.partition(&[3], &[1, 2]);
    restore(&mut it.mini, NodeId(3), old_store);
    it.split(4096);
    it.mini.cut.clear();
    for second in 0.. {
        if sums(&it, 3, 0) == sums(&it, 1, 0) {
            break;
        }
        assert!(second < 1800, "the replicas still differ");
        it.mini.advance_time(1_000_000);
    }
    assert!(it.gauge(ENTRIES_EXCHANGED) >= 20);
    assert_eq!([1, 2, 3].map(|node| check_leaves(&it, node)), [FIRST_SHIFT; 3]);
}
