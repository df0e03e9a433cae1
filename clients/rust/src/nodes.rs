//! Node selection: the order in which the client tries the replicas of a key.
//!
//! The client prefers the same replica for as long as that node keeps up. Its requests then arrive
//! in batches, which the node also replicates and responds to in batches. With 64 writes in flight
//! on 3 nodes, this takes about 33% less CPU than round-robin. Each client ranks the nodes in its
//! own random order, so clients spread evenly overall. A client with many requests in flight fills
//! one node after another.
//!
//! A node that does not respond is avoided for a backoff period, and then probed with a single
//! operation. The backoff doubles each time the probe fails.

use crate::clock::Clock;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// The number of in-flight operations at which a node counts as busy. Further operations prefer the
/// next node.
const WORKING_COUNT: usize = 128;
/// The initial backoff period.
const PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of times that the backoff doubles.
const DOUBLING_COUNT_MAX: u32 = 5;
/// A node whose response takes longer than this is avoided briefly, because others may be faster.
const LATE: Duration = Duration::from_millis(300);

/// The load and health of a node, as observed by this client.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) address: String,
    /// The node's position in this client's order of preference; lower is better.
    rank: u64,
    /// The number of this client's operations that are in flight on the node.
    working: AtomicUsize,
    /// The client clock time in microseconds until which other nodes are preferred, or 0 if the
    /// node is healthy.
    avoided_until_us: AtomicU64,
    /// The number of consecutive failures to respond. Operations that fail together count as one.
    failure_count: AtomicU32,
    /// Whether one of those failures was a write. If so, only a response to a write restores the
    /// node's health, because a node that is cut off from its peers can still read its own replica.
    has_failed_writing: AtomicBool,
}

/// A guard for an operation that is in flight on a node. Dropping it without recording a response
/// counts as a failure of the node, once `failure_threshold` has elapsed.
pub(super) struct Working<'a> {
    node: &'a Node,
    clock: Clock,
    since: Duration,
    /// An operation that is cancelled sooner than this does not count against the node.
    patience: Duration,
    is_write: bool,
    is_answered: bool,
}

impl Working<'_> {
    /// Records that the node executed the operation, or rejected it permanently.
    pub(super) fn praise(mut self) {
        self.is_answered = true;
        // Skip the stores in the common case, to avoid invalidating other cores' cache lines.
        if self.node.avoided_until_us.load(Ordering::Relaxed) != 0 {
            self.node.answered(self.is_write, 0);
        }
    }

    /// Records the success of a single-key operation. If it was slow, the node is avoided briefly.
    pub(super) fn praise_if_quick(self) {
        match self.clock.elapsed().saturating_sub(self.since) <= LATE {
            true => self.praise(),
            false => self.put_off(PAUSE),
        }
    }

    /// Records a response, but avoids the node for `backoff`.
    pub(super) fn put_off(mut self, pause: Duration) {
        self.is_answered = true;
        let until_us = (self.clock.elapsed() + pause).as_micros() as u64;
        self.node.answered(self.is_write, until_us);
    }

    /// Records a failure, however little time has elapsed.
    pub(super) fn fail(mut self) {
        self.patience = Duration::ZERO;
    }
}

impl Drop for Working<'_> {
    fn drop(&mut self) {
        self.node.working.fetch_sub(1, Ordering::Relaxed);
        if self.is_answered {
            return;
        }
        let now = self.clock.elapsed();
        if now.saturating_sub(self.since) >= self.patience {
            self.node.has_failed_writing.fetch_or(self.is_write, Ordering::Relaxed);
            let failure_count = self.node.failure_count.fetch_max(1, Ordering::Relaxed).max(1);
            let until_us = pause_until_us(now, failure_count);
            self.node.avoided_until_us.fetch_max(until_us, Ordering::Relaxed);
        }
    }
}

impl Node {
    /// Registers an operation that is sent to this node at the time `since`. See [`InFlight`].
    pub(super) fn begin(
        &self,
        clock: Clock,
        since: Duration,
        patience: Duration,
        is_write: bool,
    ) -> Working<'_> {
        self.working.fetch_add(1, Ordering::Relaxed);
        Working { node: self, clock, since, patience, is_write, is_answered: false }
    }

    fn answered(&self, is_write: bool, avoided_until_us: u64) {
        if is_write || !self.has_failed_writing.load(Ordering::Relaxed) {
            self.has_failed_writing.store(false, Ordering::Relaxed);
            self.failure_count.store(0, Ordering::Relaxed);
            self.avoided_until_us.store(avoided_until_us, Ordering::Relaxed);
        }
    }

    /// Returns the node's sort key (health, load, rank); lower is better. Among avoided nodes, one
    /// that is only overloaded sorts before one that does not respond.
    fn burden(&self, now_us: u64) -> (u32, usize, u64) {
        let failure_count = match self.avoided_until_us.load(Ordering::Relaxed) > now_us {
            true => 1 + self.failure_count.load(Ordering::Relaxed),
            false => 0,
        };
        (failure_count, self.working.load(Ordering::Relaxed) / WORKING_COUNT, self.rank)
    }

    /// Returns true if the node is healthy, or if the caller has claimed the probe after its
    /// backoff expired. Only one operation probes, because the others would all stall along with
    /// it.
    fn may_be_first(&self, now: Duration) -> bool {
        let until_us = self.avoided_until_us.load(Ordering::Relaxed);
        if until_us == 0 {
            return true;
        }
        let failure_count = self.failure_count.load(Ordering::Relaxed) + 1;
        let (next_us, order) = (pause_until_us(now, failure_count), Ordering::Relaxed);
        let is_probe =
            self.avoided_until_us.compare_exchange(until_us, next_us, order, order).is_ok();
        if is_probe {
            self.failure_count.store(failure_count, Ordering::Relaxed);
        }
        is_probe
    }
}

/// Returns the end of the backoff period after `failure_count` consecutive failures.
fn pause_until_us(now: Duration, failure_count: u32) -> u64 {
    let pause = PAUSE * (1 << (failure_count - 1).min(DOUBLING_COUNT_MAX));
    (now + pause).as_micros() as u64
}

/// Sorts nodes in order of preference. This may claim the probe of the first node, so the caller
/// must then send its operation there.
pub(super) fn sort(nodes: &mut [&Arc<Node>], now: Duration) {
    let now_us = now.as_micros() as u64;
    // Compute each key only once, because concurrent operations change it.
    nodes.sort_by_cached_key(|node| node.burden(now_us));
    if let [first, _, ..] = nodes
        && first.burden(now_us).0 == 0
        && !first.may_be_first(now)
    {
        nodes.rotate_left(1);
    }
}

/// All nodes that this client knows, by address.
#[derive(Debug)]
pub(super) struct Nodes {
    seed: u64,
    known: Mutex<HashMap<String, Arc<Node>>>,
}

impl Nodes {
    /// Creates an empty set. The seed determines the order of preference.
    pub(super) fn new(seed: u64) -> Nodes {
        Nodes { seed, known: Mutex::default() }
    }

    /// Returns the node at `address`, adding it if it is new.
    pub(super) fn at(&self, address: &str) -> Arc<Node> {
        let mut known = self.known.lock();
        if let Some(node) = known.get(address) {
            return Arc::clone(node);
        }
        let mut hasher = DefaultHasher::new();
        (self.seed, address).hash(&mut hasher);
        let node = Arc::new(Node {
            address: address.to_owned(),
            rank: hasher.finish(),
            working: AtomicUsize::new(0),
            avoided_until_us: AtomicU64::new(0),
            failure_count: AtomicU32::new(0),
            has_failed_writing: AtomicBool::new(false),
        });
        known.insert(address.to_owned(), Arc::clone(&node));
        node
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_PATIENCE: Duration = Duration::ZERO;
    const PATIENCE: Duration = Duration::MAX;
    /// The time at which the test's clock starts.
    const BEGIN: Duration = Duration::ZERO;

    /// Returns 3 nodes in order of preference.
    fn three(seed: u64) -> [Arc<Node>; 3] {
        let nodes = Nodes::new(seed);
        let mut all = ["a", "b", "c"].map(|address| nodes.at(address));
        all.sort_by_key(|node| node.rank);
        all
    }

    /// Returns the index of the node that the next operation would try first.
    fn first(all: &[Arc<Node>; 3], now: Duration) -> usize {
        let mut order: Vec<&Arc<Node>> = all.iter().collect();
        sort(&mut order, now);
        all.iter().position(|node| Arc::ptr_eq(node, order[0])).unwrap()
    }

    #[test]
    fn one_node_is_asked_until_it_has_enough_to_do() {
        let (all, clock) = (three(7), Clock::start());
        let mut working: Vec<Working<'_>> = Vec::new();
        for _ in 0..WORKING_COUNT {
            assert_eq!(first(&all, BEGIN), 0);
            working.push(all[0].begin(clock, clock.elapsed(), PATIENCE, true));
        }
        assert_eq!(first(&all, BEGIN), 1);
        working.pop();
        assert_eq!(first(&all, BEGIN), 0);
    }

    #[test]
    fn a_node_without_answers_is_tried_by_one_operation_at_ever_longer_intervals() {
        let (all, clock) = (three(7), Clock::start());
        // Operations that fail together count as one failure.
        let together = [(); 9].map(|()| all[0].begin(clock, clock.elapsed(), NO_PATIENCE, true));
        drop(together);
        assert_eq!(first(&all, BEGIN), 1);
        let mut now = clock.elapsed() + PAUSE;
        for doubling in 1..10 {
            assert_eq!(first(&all, now), 0, "{doubling}");
            assert_eq!(first(&all, now), 1, "only one operation may probe the node");
            let pause = PAUSE * (1 << doubling.min(DOUBLING_COUNT_MAX));
            assert_eq!(first(&all, now + pause / 2), 1, "{doubling}");
            now += pause;
        }
        all[0].begin(clock, clock.elapsed(), PATIENCE, false).praise();
        assert_eq!(first(&all, now - PAUSE), 1, "a successful read must not clear a write failure");
        all[0].begin(clock, clock.elapsed(), PATIENCE, true).praise();
        assert_eq!([first(&all, now), first(&all, now)], [0, 0]);
    }

    #[test]
    fn who_is_busy_is_better_than_who_gives_no_answer() {
        let (all, clock) = (three(7), Clock::start());
        all[0].begin(clock, clock.elapsed(), PATIENCE, true).fail();
        all[1].begin(clock, clock.elapsed(), PATIENCE, true).put_off(PAUSE);
        assert_eq!(first(&all, BEGIN), 2);
        all[2].begin(clock, clock.elapsed(), PATIENCE, true).put_off(PAUSE);
        assert_eq!(first(&all, BEGIN), 1);
        // An operation that is cancelled early does not count against the node.
        drop(all[1].begin(clock, clock.elapsed(), PATIENCE, true));
        assert_eq!(first(&all, BEGIN), 1);
    }

    #[test]
    fn clients_differ_in_whom_they_ask_first() {
        let firsts = (0..300).map(|seed| three(seed)[0].address.clone());
        let firsts: Vec<String> = firsts.collect();
        for address in ["a", "b", "c"] {
            assert!(firsts.iter().filter(|first| *first == address).count() > 60, "{address}");
        }
    }
}
