//! Scans of a partition with many tombstones: their cost, and the guarantees that skipping keeps.

use crate::common::{TestCluster, key, page, read, write};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::bulk::{Scan, ScanOptions, Selection};
use treering_replication::node::builtin_engine;
use treering_replication::quorum::metrics::RUNS_SKIPPED;
use treering_replication::request::{Entry, Level, Response};
use treering_replication::sim::{MemoryStores, NodeStores, Plan, SimRandom, simulate};
use treering_replication::storage::{
    ColumnFamily, Key, Store, StoreError, StoreRequest, StoreResponse, StoreResult,
};

const PARTITION: &str = "pending-jobs";
const SECOND_US: u64 = 1_000_000;
/// The average number of entries that all replicas together may visit for one scan.
const SCAN_COST_MAX: u64 = 80;
/// The delay after which a read is retransmitted, plus a tick of the timers.
const HEDGE_US: u64 = 60_000;
/// The variants of the messages that version 0.2.0 lacks.
const PROPOSE_RUN: u8 = 25;
const FIND_RUNS: u8 = 26;
const FOUND_RUNS: u8 = 27;

/// Counts the records that scans return. The function also returns any other work.
struct CountingStore<F>(F, Rc<Cell<u64>>);

impl<F: Fn(&StoreRequest) -> (StoreResult, u64)> Store for CountingStore<F> {
    fn execute(&self, request: &StoreRequest) -> StoreResult {
        let (result, work) = self.0(request);
        if let StoreRequest::Scan(ColumnFamily::Records(_), ..) = request
            && let Ok(StoreResponse::Page { entries, .. }) = &result
        {
            self.1.set(self.1.get() + work + entries.len() as u64);
        }
        result
    }
}

/// A partition of numbered items, which are scanned in the order of their numbers.
struct Queue {
    mini: TestCluster,
    keyspace: KeyspaceId,
    is_reverse: bool,
    /// The number of the next item to put.
    end: u32,
    work: Rc<Cell<u64>>,
    /// The nodes whose heartbeats reach node 1 as those of version 0.2.0.
    older: Vec<u64>,
}

impl Queue {
    fn new(node_count: u64, is_reverse: bool) -> Queue {
        let mut queue =
            Queue::on(TestCluster::new(builtin_engine, node_count), "quorum", <_>::default());
        (1..=node_count).for_each(|node| queue.count_work(NodeId(node)));
        Queue { is_reverse, ..queue }
    }

    fn on(mut mini: TestCluster, engine: &str, work: Rc<Cell<u64>>) -> Queue {
        let mut settings = TestCluster::settings(engine, mini.nodes.len().min(3) as u16, 1);
        // Tombstones are purged after this time.
        settings.retry_ms = 2000;
        let keyspace = mini.create_with(settings);
        mini.advance_time(3 * SECOND_US);
        Queue { mini, keyspace, is_reverse: false, end: 0, work, older: Vec::new() }
    }

    fn count_work(&mut self, node: NodeId) {
        let store = self.mini.stores.open_store(node);
        let execute = move |request: &StoreRequest| (store.execute(request), 0);
        self.mini.nodes.get_mut(&node).unwrap().1 =
            Box::new(CountingStore(execute, self.work.clone()));
    }

    /// Converts between the number of an item and that of its sort key.
    fn mirror(&self, number: u32) -> u32 {
        if self.is_reverse { 999_999 - number } else { number }
    }

    fn item(&self, number: u32) -> Key {
        key(PARTITION, &format!("{:06}", self.mirror(number)))
    }

    fn write(&mut self, node: u64, numbers: Range<u32>, is_put: bool, level: Level) {
        let entry = |key| if is_put { Entry::put(&key, "job") } else { Entry::delete(&key) };
        let entries: Vec<Entry> = numbers.map(|number| entry(self.item(number))).collect();
        for batch in entries.chunks(1000) {
            let request = write(batch.to_vec(), level, false);
            let response = self.mini.execute(NodeId(node), self.keyspace, request);
            assert!(matches!(response, Response::Written(_)), "{response:?}");
        }
    }

    /// Puts and deletes `count` items at the end.
    fn churn(&mut self, count: u32) {
        for is_put in [true, false] {
            self.write(1, self.end..self.end + count, is_put, Level::Quorum);
        }
        self.end += count;
    }

    fn open(&self, limit: u64) -> Scan {
        let (mut selection, mut options) = (Selection::default(), ScanOptions::default());
        selection.partition = PARTITION.into();
        (options.limit, options.is_reverse) = (Some(limit), self.is_reverse);
        let tablets = self.mini.cluster.keyspace(self.keyspace).unwrap().settings().tablets;
        Scan::new(1, tablets, &selection, options).unwrap()
    }

    fn scan(&mut self, node: u64, limit: u64, level: Level) -> Vec<u32> {
        let (mut scan, mut numbers) = (self.open(limit), Vec::new());
        while let Some((_, target)) = scan.next_target(1) {
            let response = self.mini.execute(NodeId(node), self.keyspace, read(target, level));
            for entry in scan.consume(page(response)).entries {
                let sort = std::str::from_utf8(entry.key.parts().unwrap().1).unwrap();
                numbers.push(self.mirror(sort.parse().unwrap()));
            }
        }
        numbers
    }

    fn head(&mut self, node: u64) -> Option<u32> {
        self.scan(node, 1, Level::Quorum).pop()
    }

    /// Returns a queue on 3 nodes whose only item follows 500 tombstones.
    fn with_one_item() -> Queue {
        let mut queue = Queue::new(3, false);
        queue.churn(500);
        queue.write(1, 500..501, true, Level::All);
        queue
    }

    /// Makes node 1 take `nodes` for those of version 0.2.0, from now on and during `time_head`.
    fn downgrade(&mut self, nodes: &[u64]) {
        self.older = nodes.to_vec();
        self.mini.partition(&[1], &[2, 3]);
        for _ in 0..50 {
            self.mini.advance_time(10_000);
            while !self.mini.held.is_empty() {
                let (from, to, message) = self.mini.held.remove(0);
                self.deliver(from, to, message);
            }
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, message: bytes::Bytes) {
        let mut message = message.to_vec();
        // A heartbeat is variant 0 or 4 of keyspace 0. That version lacks its last bit.
        if let [_, 0, 0 | 4, .., flags] = &mut message[..]
            && self.older.contains(&from.0)
        {
            *flags &= 127;
        }
        self.mini.deliver(from, to, message.into());
    }

    /// Finds that item through node 1, and returns the simulated duration. `is_lost` selects among
    /// the messages between node 1 and its peers, by peer and variant. Heartbeats always arrive.
    fn time_head(&mut self, level: Level, mut is_lost: impl FnMut(u64, u8) -> bool) -> u64 {
        let ((_, target), start_us) = (self.open(1).next_target(1).unwrap(), self.mini.now_us);
        self.work.set(0);
        self.mini.partition(&[1], &[2, 3]);
        let id = self.mini.submit(NodeId(1), self.keyspace, read(target, level));
        loop {
            while !self.mini.held.is_empty() {
                let (from, to, message) = self.mini.held.remove(0);
                match message[..] {
                    // The epoch, the keyspace, and the tag of postcard.
                    [_, 1..=127, 1, variant, ..] if is_lost(from.max(to).0, variant) => {}
                    _ => self.deliver(from, to, message),
                }
            }
            if let Some(response) = self.mini.take_response(id) {
                assert_eq!(page(response).entries[0].key, self.item(500));
                self.mini.cut.clear();
                return self.mini.now_us - start_us;
            }
            self.mini.advance_time(1000);
        }
    }

    /// Scans the empty queue once through each node, which may pass every tombstone.
    fn warm_up(&mut self) {
        for node in Vec::from_iter(self.mini.nodes.keys().copied()) {
            assert_eq!(self.head(node.0), None);
        }
    }

    /// Uses the queue through all nodes, with `pause_us` per item, and checks the cost of scans.
    #[track_caller]
    fn assert_cheap(&mut self, pause_us: u64) {
        const COUNT: u64 = 96;
        let (nodes, mut work) = (Vec::from_iter(self.mini.nodes.keys().map(|id| id.0)), 0);
        for node in nodes.into_iter().cycle().take(COUNT as usize) {
            let number = self.end;
            self.end += 1;
            self.write(node, number..self.end, true, Level::Quorum);
            let now_us = self.mini.now_us;
            self.work.set(0);
            assert_eq!((self.head(node), self.mini.now_us), (Some(number), now_us));
            // A scan that extends a run also makes 3 replicas check it.
            assert!(self.work.get() <= 3 * SCAN_COST_MAX, "{:?}", self.work);
            work += self.work.get();
            self.write(node, number..self.end, false, Level::Quorum);
            self.mini.advance_time(pause_us);
        }
        let (cost, node_count) = (work / COUNT, self.mini.nodes.len());
        println!("{node_count} nodes, {} deletes: {cost} entries per scan", self.end);
        assert!((1..=SCAN_COST_MAX).contains(&cost), "{cost}");
    }

    fn counter(&self, label: &str) -> u64 {
        let gauges = self.mini.nodes.values().flat_map(|it| it.0.gauges()).flat_map(|it| it.1);
        gauges.filter(|it| it.0 == label).map(|it| it.1).sum()
    }

    /// Makes exactly these nodes miss all writes, including repairs.
    fn fail_writes(&mut self, nodes: &[u64]) {
        let fail: fn(&StoreRequest) -> _ = |request| {
            let is_read = matches!(request, StoreRequest::Read(..) | StoreRequest::Scan(..));
            (!is_read).then_some(StoreError::Failed)
        };
        self.mini.failing = nodes.iter().map(|node| (NodeId(*node), fail)).collect();
    }
}

/// Checks the cost of scans on the LSM store, before and after the tombstones are purged.
#[cfg(feature = "lsm")]
fn check_cost(engine: &str, node_count: u64, is_reverse: bool, delete_count: u32) {
    use treering_lsm::{Db, KeyspaceOptions, Options};
    use treering_replication::quorum::metrics::TOMBSTONES_PURGED;
    use treering_replication::storage::LsmStore;

    println!("{engine}, reverse: {is_reverse}");
    let (directory, work) = (tempfile::tempdir().unwrap(), Rc::new(Cell::new(0)));
    let mut mini = TestCluster::new(builtin_engine, node_count);
    for (id, (_, store)) in &mut mini.nodes {
        let db = Db::open(directory.path().join(id.0.to_string()), Options::default()).unwrap();
        let lsm = LsmStore::new(db, KeyspaceOptions::default());
        let execute = move |request: &StoreRequest| {
            let mut request = request.clone();
            if let StoreRequest::Write { is_synced, .. } = &mut request {
                *is_synced = false;
            }
            let (result, counts) = lsm.db().measure(|| lsm.execute(&request));
            (result, counts.deleted_entries_skipped)
        };
        *store = Box::new(CountingStore(execute, work.clone()));
    }
    let mut queue = Queue { is_reverse, ..Queue::on(mini, engine, work) };
    for count in [delete_count / 10, delete_count / 10 * 9] {
        queue.churn(count);
        queue.warm_up();
        queue.assert_cheap(3000);
    }
    // A purge takes a few repair rounds, which are 26 s apart after many writes.
    let wait_count_max = if delete_count < 10_000 { 1 } else { 10 };
    let purge = |queue: &mut Queue, wait_8_s: fn(&mut Queue)| {
        let count = node_count * u64::from(queue.end);
        let is_purged = (0..wait_count_max).any(|_| {
            wait_8_s(queue);
            queue.counter(TOMBSTONES_PURGED) >= count
        });
        assert!(is_purged, "{} of {count} tombstones are purged", queue.counter(TOMBSTONES_PURGED));
    };
    if engine == "quorum" {
        assert_eq!(queue.counter(TOMBSTONES_PURGED), 0);
        purge(&mut queue, |it| it.assert_cheap(SECOND_US / 12));
        queue.assert_cheap(3000);
        // No scan meets these tombstones before they are purged.
        queue.churn(delete_count);
        purge(&mut queue, |it| it.mini.advance_time(8 * SECOND_US));
        queue.warm_up();
        queue.assert_cheap(3000);
    }
}

#[cfg(feature = "lsm")]
#[test]
fn scan_cost_does_not_grow_with_deletes() {
    for (engine, node_count, is_reverse) in
        [("quorum", 1, true), ("quorum", 3, false), ("raft", 1, true), ("raft", 3, false)]
    {
        check_cost(engine, node_count, is_reverse, 3000);
    }
}

#[test]
fn scans_stay_cheap_through_any_node_and_while_a_replica_is_down() {
    for (node_count, is_reverse) in [(3, true), (4, false)] {
        let mut queue = Queue::new(node_count, is_reverse);
        queue.churn(1000);
        queue.warm_up();
        queue.assert_cheap(3000);
        queue.mini.stop(NodeId(2), false, 0);
        assert_eq!(queue.head(1), None);
        queue.mini.advance_time(4 * SECOND_US);
        queue.assert_cheap(3000);
        queue.churn(1000);
        queue.warm_up();
        queue.assert_cheap(3000);
        queue.mini.start(NodeId(2));
        queue.count_work(NodeId(2));
        queue.mini.advance_time(2 * SECOND_US);
        queue.warm_up();
        queue.assert_cheap(3000);
    }
}

#[test]
fn writes_into_a_run_are_seen_and_leave_the_rest_of_it() {
    for is_reverse in [false, true] {
        let mut queue = Queue::new(3, is_reverse);
        queue.churn(1000);
        queue.warm_up();
        queue.work.set(0);
        for number in [0, 500, 501, 20] {
            // Node 3 misses the write, so its run still covers the item.
            queue.fail_writes(&[3]);
            queue.write(1, number..number + 1, true, Level::Quorum);
            queue.fail_writes(&[]);
            assert_eq!(queue.head(3), Some(number));
            // It also misses the delete, and must not revive the item.
            queue.fail_writes(&[3]);
            queue.write(1, number..number + 1, false, Level::Quorum);
            queue.fail_writes(&[]);
            assert_eq!(queue.head(3), None);
        }
        assert!(queue.work.get() < 8 * SCAN_COST_MAX, "{:?}", queue.work);
    }
}

#[test]
fn tombstones_of_a_minority_are_repaired_before_they_are_skipped() {
    let mut queue = Queue::new(3, false);
    queue.churn(500);
    queue.write(1, 501..1000, false, Level::All);
    queue.warm_up();
    // Item 500 is deleted on node 1, absent on node 2, and live on node 3.
    queue.fail_writes(&[2]);
    queue.write(1, 500..501, true, Level::Quorum);
    queue.fail_writes(&[2, 3]);
    queue.write(1, 500..501, false, Level::ONE);
    queue.fail_writes(&[]);
    for node in [1, 2] {
        assert!(queue.scan(node, 1, Level::ONE).is_empty());
    }
    queue.mini.partition(&[3], &[1, 2]);
    assert_eq!(queue.head(2), None);
    queue.mini.cut.clear();
    queue.mini.partition(&[1], &[2, 3]);
    assert_eq!(queue.head(2), None);
}

#[test]
fn scans_match_a_model_while_writes_split_the_runs() {
    for seed in 0..2 {
        let (mut queue, mut random) = (Queue::new(3, seed % 2 == 1), SimRandom::new(seed));
        let mut model = BTreeSet::new();
        queue.churn(600);
        queue.warm_up();
        for _ in 0..150 {
            // A long burst leaves more runs than a replica keeps.
            for _ in 0..if random.below(40) == 0 { 50 } else { random.below(2) } {
                let number = random.below(620) as u32;
                queue.write(1 + random.below(3), number..number + 1, true, Level::Quorum);
                model.insert(number);
            }
            let limit = 1 + random.below(8);
            let found = queue.scan(1 + random.below(3), limit, Level::Quorum);
            assert_eq!(found, Vec::from_iter(model.iter().copied().take(limit as usize)));
            for number in found.into_iter().skip(random.below(2) as usize) {
                queue.write(1 + random.below(3), number..number + 1, false, Level::Quorum);
                model.remove(&number);
            }
        }
        assert!(queue.counter(RUNS_SKIPPED) > 150);
    }
}

#[test]
fn scans_neither_query_nor_await_replicas_that_lack_runs() {
    let mut queue = Queue::with_one_item();
    queue.downgrade(&[2, 3]);
    for _ in 0..3 {
        let duration_us = queue.time_head(Level::Quorum, |_, variant| {
            assert!(variant < PROPOSE_RUN);
            false
        });
        assert_eq!(duration_us, 0);
    }
}

#[test]
fn lost_queries_for_runs_are_retransmitted() {
    for (level, lost) in [(Level::Quorum, FIND_RUNS), (Level::All, FOUND_RUNS)] {
        let (mut queue, mut peers) = (Queue::with_one_item(), BTreeSet::new());
        queue.time_head(level, |_, _| false);
        let duration_us = queue.time_head(level, |peer, it| it == lost && peers.insert(peer));
        assert!((1..=HEDGE_US).contains(&duration_us), "{duration_us}");
        assert!(queue.work.get() <= SCAN_COST_MAX, "{:?}", queue.work);
    }
}

#[test]
fn scan_uses_an_older_replica_instead_of_waiting_for_a_half_alive_one() {
    let mut queue = Queue::with_one_item();
    queue.downgrade(&[2]);
    queue.time_head(Level::Quorum, |_, _| false);
    let duration_us = queue.time_head(Level::Quorum, |peer, _| peer == 3);
    // The read may ask node 3 first, too.
    assert!((1..=2 * HEDGE_US).contains(&duration_us), "{duration_us}");
}

#[test]
fn silent_replica_delays_one_query_and_is_used_again_once_it_responds() {
    let mut queue = Queue::with_one_item();
    // Node 2 never gets the run, so skipping depends on node 3.
    let is_proposal = |peer, variant| (peer, variant) == (2, PROPOSE_RUN);
    let is_lost = |peer, variant| is_proposal(peer, variant) || (peer, variant) == (3, FIND_RUNS);
    queue.time_head(Level::Quorum, is_proposal);
    assert!((1..=HEDGE_US).contains(&queue.time_head(Level::Quorum, is_lost)));
    assert_eq!(queue.time_head(Level::Quorum, is_lost), 0);
    assert_eq!(queue.counter(RUNS_SKIPPED), 0);
    for _ in 0..2 {
        queue.time_head(Level::Quorum, is_proposal);
    }
    assert!(queue.work.get() <= SCAN_COST_MAX, "{:?}", queue.work);
}

#[test]
fn overlong_bound_of_one_scan_does_not_break_the_cursor_of_another() {
    let mut queue = Queue::new(1, false);
    queue.churn(300);
    queue.write(1, 0..1, true, Level::Quorum);
    let tablets = queue.mini.cluster.keyspace(queue.keyspace).unwrap().settings().tablets;
    for sort_from in ["0".repeat(40_000), String::new()] {
        let (mut selection, mut options) = (Selection::default(), ScanOptions::default());
        (selection.partition, selection.sort_from) = (PARTITION.into(), sort_from.into());
        let mut scan = Scan::new(1, tablets, &selection, options.clone()).unwrap();
        let request = read(scan.next_target(1).unwrap().1, Level::Quorum);
        let response = queue.mini.execute(NodeId(1), queue.keyspace, request);
        options.cursor = scan.consume(page(response)).cursor;
        Scan::new(1, tablets, &selection, options).unwrap();
    }
}

#[test]
fn runs_with_long_keys_cannot_exceed_the_memory_limit() {
    for (key_bytes, is_kept) in [(10, true), (2000, false)] {
        let mut queue = Queue::new(1, false);
        queue.mini.nodes.values_mut().for_each(|it| it.0.limit_request_memory(56 * 2000));
        queue.churn(300);
        queue.warm_up();
        // This key splits the run, and becomes a bound of both parts.
        let entry = Entry::delete(&key(PARTITION, &format!("000100{}", "x".repeat(key_bytes))));
        queue.mini.execute(NodeId(1), queue.keyspace, write(vec![entry], Level::Quorum, false));
        assert_eq!(queue.head(1), None);
        assert_eq!(queue.counter(RUNS_SKIPPED) > 0, is_kept);
    }
}

#[test]
fn runs_count_against_the_memory_limit_until_they_expire() {
    let mut queue = Queue::new(1, false);
    // The runs get 1/56 of this, which is room for those of 1 of these partitions.
    queue.mini.nodes.values_mut().for_each(|it| it.0.limit_request_memory(56 * 1200));
    let skips = |queue: &mut Queue| {
        let count = queue.counter(RUNS_SKIPPED);
        queue.churn(300);
        assert_eq!((queue.head(1), queue.head(1)), (None, None));
        queue.counter(RUNS_SKIPPED) > count
    };
    assert!(skips(&mut queue));
    let mut settings = TestCluster::settings("quorum", 1, 1);
    settings.name = "second".to_owned();
    queue.keyspace = queue.mini.create_with(settings);
    assert!(!skips(&mut queue));
    for _ in 0..2 {
        queue.mini.now_us += 600 * SECOND_US;
        queue.mini.advance_time(SECOND_US);
    }
    assert!(skips(&mut queue));
}

#[test]
fn skipping_keeps_the_guarantees_under_random_faults() {
    // These seeds have clients that scan, and make runs of single tombstones.
    let reports = (2010..2074).step_by(16).map(|seed| {
        let report = simulate(&Plan::from_seed(seed), &mut MemoryStores::default());
        report.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"))
    });
    let gauges = reports.flat_map(|report| report.gauges);
    let count: u64 = gauges.filter(|it| it.0 == RUNS_SKIPPED).map(|it| it.1).sum();
    assert!(count > 20, "{count}");
}

#[cfg(feature = "lsm")]
mod long {
    use super::*;

    #[test]
    #[ignore = "takes minutes"]
    fn scan_cost_does_not_grow_with_100_000_deletes() {
        for engine in ["quorum", "raft"] {
            for (node_count, is_reverse) in [(3, false), (1, true)] {
                check_cost(engine, node_count, is_reverse, 100_000);
            }
        }
    }
}
