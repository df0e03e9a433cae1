//! Whom this client asks first.
//!
//! Of the nodes that have a key, a client asks the same one for as long as that one keeps up. What one client sends then reaches the cluster in one piece, which goes on to the other nodes in one piece, and so do the answers: with 64 writes in work
//! on three nodes that takes a third less CPU than asking by turns. Each client has an order of its own, so many clients ask all nodes alike; one that has much in work fills one node after the other.
//!
//! A node that gives no answer is avoided, and after a while tried again by one operation; each time that this one fails, the while is twice as long.

use crate::clock::Clock;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// So many operations of this client keep a node as busy as it need be: those beyond go to the next one.
const WORKING_COUNT: usize = 128;
/// For so long a node is avoided at first.
const PAUSE: Duration = Duration::from_secs(1);
/// At most for so many times as long.
const DOUBLING_COUNT_MAX: u32 = 5;
/// An answer that took so long is there, but others may be quicker.
const LATE: Duration = Duration::from_millis(300);

/// A node, as this client has come to know it.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) address: String,
    /// Its place in the order of this client.
    rank: u64,
    /// Operations that wait for its answer.
    working: AtomicUsize,
    /// Until when others are asked first, in microseconds; 0 if its last answer was a good one.
    avoided_until_us: AtomicU64,
    /// How often it gave no answer since it last gave one; operations that failed together count as one.
    failure_count: AtomicU32,
    /// One of them was a write. That reads are answered then shows nothing: a node that reaches no other one may still read its own replica.
    has_failed_writing: AtomicBool,
}

/// An operation that waits for an answer of a node. Whoever waits no longer has had none.
pub(super) struct Working<'a> {
    node: &'a Node,
    clock: Clock,
    since: Duration,
    /// Who stops waiting sooner says nothing about the node.
    patience: Duration,
    is_write: bool,
    is_answered: bool,
}

impl Working<'_> {
    /// The node did what it was asked, or has refused it for good.
    pub(super) fn praise(mut self) {
        self.is_answered = true;
        // Mostly there is nothing to change, and nobody else's cache has to hear of it.
        if self.node.avoided_until_us.load(Ordering::Relaxed) != 0 {
            self.node.answered(self.is_write, 0);
        }
    }

    /// The same, if it did not take too long for an operation on one key.
    pub(super) fn praise_if_quick(self) {
        match self.clock.elapsed().saturating_sub(self.since) <= LATE {
            true => self.praise(),
            false => self.put_off(PAUSE),
        }
    }

    /// The node has answered that it wants to be asked again later.
    pub(super) fn put_off(mut self, pause: Duration) {
        self.is_answered = true;
        let until_us = (self.clock.elapsed() + pause).as_micros() as u64;
        self.node.answered(self.is_write, until_us);
    }

    /// There will be no answer.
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
    /// An operation is sent there, at the time `since`. If nobody waits for the answer any more after as long as `patience`, or longer, there was none.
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

    /// The smaller, the better. If all are avoided, one that is only busy is better than one that gives no answer.
    fn burden(&self, now_us: u64) -> (u32, usize, u64) {
        let failure_count = match self.avoided_until_us.load(Ordering::Relaxed) > now_us {
            true => 1 + self.failure_count.load(Ordering::Relaxed),
            false => 0,
        };
        (failure_count, self.working.load(Ordering::Relaxed) / WORKING_COUNT, self.rank)
    }

    /// True if nothing speaks against it, or its time has come to be tried again: by one operation, for the others would all wait with that one.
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

/// Until when a node is avoided that has given no answer so many times.
fn pause_until_us(now: Duration, failure_count: u32) -> u64 {
    let pause = PAUSE * (1 << (failure_count - 1).min(DOUBLING_COUNT_MAX));
    (now + pause).as_micros() as u64
}

/// Sorts nodes by whom to ask first; who sorts them then does.
pub(super) fn sort(nodes: &mut [&Arc<Node>], now: Duration) {
    let now_us = now.as_micros() as u64;
    // Looked at once each: other operations change it meanwhile.
    nodes.sort_by_cached_key(|node| node.burden(now_us));
    if let [first, _, ..] = nodes
        && first.burden(now_us).0 == 0
        && !first.may_be_first(now)
    {
        nodes.rotate_left(1);
    }
}

/// All nodes that this client has heard of, by address.
#[derive(Debug)]
pub(super) struct Nodes {
    seed: u64,
    known: Mutex<HashMap<String, Arc<Node>>>,
}

impl Nodes {
    /// Clients with other seeds ask in another order.
    pub(super) fn new(seed: u64) -> Nodes {
        Nodes { seed, known: Mutex::default() }
    }

    /// The node at an address.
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
    /// When the clocks of these tests began.
    const BEGIN: Duration = Duration::ZERO;

    /// Three nodes in the order in which a client asks them.
    fn three(seed: u64) -> [Arc<Node>; 3] {
        let nodes = Nodes::new(seed);
        let mut all = ["a", "b", "c"].map(|address| nodes.at(address));
        all.sort_by_key(|node| node.rank);
        all
    }

    /// Whom the next operation asks.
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
        // They fail together, which counts as once.
        let together = [(); 9].map(|()| all[0].begin(clock, clock.elapsed(), NO_PATIENCE, true));
        drop(together);
        assert_eq!(first(&all, BEGIN), 1);
        let mut now = clock.elapsed() + PAUSE;
        for doubling in 1..10 {
            assert_eq!(first(&all, now), 0, "{doubling}");
            assert_eq!(first(&all, now), 1, "somebody is trying it");
            let pause = PAUSE * (1 << doubling.min(DOUBLING_COUNT_MAX));
            assert_eq!(first(&all, now + pause / 2), 1, "{doubling}");
            now += pause;
        }
        all[0].begin(clock, clock.elapsed(), PATIENCE, false).praise();
        assert_eq!(first(&all, now - PAUSE), 1, "a read shows nothing");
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
        // Who waited for a moment only says nothing.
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
