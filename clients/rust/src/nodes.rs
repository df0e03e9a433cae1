//! Node selection: the order in which the client tries the replicas of a key.
//!
//! The client prefers the same replica for as long as that node keeps up. Its requests then arrive
//! in batches, which the node also replicates and responds to in batches. With 64 writes in flight
//! on 3 nodes, this takes about 33% less CPU than round-robin. Each client ranks the nodes in its
//! own random order, so clients spread evenly overall. A client with many requests in flight fills
//! one node after another.
//!
//! A node that fails a [health check](crate::health) is avoided until it passes one. So is a node
//! that does not respond to an operation. Passing does not prove that operations succeed, so such a
//! node is also avoided for a backoff period, and then probed with a single operation. The backoff
//! doubles each time the probe fails.

use crate::attempt_error::AttemptError;
use crate::clock::Clock;
use crate::failover::VersionCheck;
use crate::health::{HealthCheck, HealthStatus};
use crate::pipe::{Pipe, Transfer};
use crate::single_flight::SingleFlight;
use crate::watch::SharedWatches;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The number of in-flight operations at which a node counts as busy. Further operations prefer the
/// next node.
const BUSY_IN_FLIGHT_COUNT: usize = 128;
/// The initial backoff period.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum number of times that the backoff doubles.
const DOUBLING_COUNT_MAX: u32 = 5;
/// A node whose response takes longer than this is avoided briefly, because others may be faster.
const SLOW_RESPONSE_THRESHOLD: Duration = Duration::from_millis(300);

/// A task that opens a stream.
type Opening = JoinHandle<Result<Arc<Pipe>, AttemptError>>;

/// The load and health of a node, as observed by this client.
#[derive(Debug, Default)]
pub(super) struct NodeHealth {
    pub(super) address: String,
    /// The node's position in this client's order of preference; lower is better.
    rank: u64,
    /// The number of this client's operations that are in flight on the node.
    in_flight_count: AtomicUsize,
    /// The client clock time in microseconds until which other nodes are preferred, or 0 if the
    /// node is healthy.
    avoided_until_us: AtomicU64,
    /// The number of consecutive failures to respond. Operations that fail together count as one.
    failure_count: AtomicU32,
    /// Whether one of those failures was a write. If so, only a response to a write restores the
    /// node's health, because a node that is cut off from its peers can still read its own replica.
    has_failed_write: AtomicBool,
    pub(super) check: HealthCheck,
    pub(super) version: VersionCheck,
    /// The open streams.
    pub(super) pipes: Mutex<Vec<Arc<Pipe>>>,
    /// Lets one task at a time open a stream. Otherwise hundreds of them would open one each.
    pub(super) pipe_flight: SingleFlight<AttemptError>,
    /// The latest opening, which continues when its callers move on to another node.
    pub(super) opening: tokio::sync::Mutex<Option<Opening>>,
    pub(super) watches: SharedWatches,
    /// The start and the end of the oldest slow operation that has succeeded recently.
    backlog_head: Mutex<(Duration, Duration)>,
}

/// A guard for an operation that is in flight on a node. Dropping it without recording a response
/// counts as a failure of the node, once `failure_threshold` has elapsed.
pub(super) struct InFlight<'a> {
    node: &'a NodeHealth,
    clock: Clock,
    started_at: Duration,
    /// An operation that is cancelled sooner than this does not count against the node.
    failure_threshold: Duration,
    is_write: bool,
    has_response: bool,
}

impl InFlight<'_> {
    /// Records that the node executed the operation, or rejected it permanently.
    pub(super) fn succeed(mut self) {
        self.has_response = true;
        // Skip the stores in the common case, to avoid invalidating other cores' cache lines.
        if self.node.avoided_until_us.load(Ordering::Relaxed) != 0 {
            self.node.record_response(self.is_write, 0);
        }
    }

    /// Records the success of a single-key operation. If it was slow, the node is avoided briefly.
    pub(super) fn succeed_unless_slow(self, now: Duration) {
        match now.saturating_sub(self.started_at) <= SLOW_RESPONSE_THRESHOLD {
            true => self.succeed(),
            false => {
                self.node.record_slow_success(self.started_at, now);
                self.back_off(INITIAL_BACKOFF);
            }
        }
    }

    /// Records a response, but avoids the node for `backoff`.
    pub(super) fn back_off(mut self, backoff: Duration) {
        self.has_response = true;
        let until_us = (self.clock.elapsed() + backoff).as_micros() as u64;
        self.node.record_response(self.is_write, until_us);
    }

    /// Records a failure, however little time has elapsed.
    pub(super) fn fail(mut self) {
        self.failure_threshold = Duration::ZERO;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.node.in_flight_count.fetch_sub(1, Ordering::Relaxed);
        if self.has_response {
            return;
        }
        let now = self.clock.elapsed();
        if now.saturating_sub(self.started_at) >= self.failure_threshold {
            self.node.check.suspect();
            self.node.has_failed_write.fetch_or(self.is_write, Ordering::Relaxed);
            let failure_count = self.node.failure_count.fetch_max(1, Ordering::Relaxed).max(1);
            let until_us = backoff_end_us(now, failure_count);
            self.node.avoided_until_us.fetch_max(until_us, Ordering::Relaxed);
        }
    }
}

impl NodeHealth {
    /// Registers an operation that is sent to this node at `started_at`. See [`InFlight`].
    pub(super) fn begin(
        &self,
        clock: Clock,
        started_at: Duration,
        failure_threshold: Duration,
        is_write: bool,
    ) -> InFlight<'_> {
        self.in_flight_count.fetch_add(1, Ordering::Relaxed);
        InFlight { node: self, clock, started_at, failure_threshold, is_write, has_response: false }
    }

    fn record_slow_success(&self, started_at: Duration, now: Duration) {
        let mut head = self.backlog_head.lock();
        if started_at <= head.0 || now > head.1 + SLOW_RESPONSE_THRESHOLD {
            *head = (started_at, now);
        }
    }

    /// Returns when the node last completed an operation that had waited about as long as one from
    /// `started_at`, or 0. Later operations show no progress: a half-alive node serves some kinds.
    pub(super) fn backlog_progress_at(&self, started_at: Duration) -> Duration {
        let head = *self.backlog_head.lock();
        if head.0 <= started_at + SLOW_RESPONSE_THRESHOLD { head.1 } else { Duration::ZERO }
    }

    /// Returns [`Pipe::transfer`] for all streams together.
    pub(super) fn transfer(&self, started_at: Duration, now: Duration) -> Transfer {
        let pipes = self.pipes.lock();
        pipes.iter().map(|it| it.transfer(started_at, now)).fold(<_>::default(), Transfer::merge)
    }

    /// Returns true if other nodes are preferred at the time `now`.
    pub(super) fn is_avoided(&self, now: Duration) -> bool {
        self.check.status() != HealthStatus::Healthy || self.is_in_backoff(now)
    }

    /// Returns true if the outcome of an operation makes the client avoid the node.
    pub(super) fn is_in_backoff(&self, now: Duration) -> bool {
        self.avoided_until_us.load(Ordering::Relaxed) > now.as_micros() as u64
    }

    /// Records the result of a health check. A recovery ends the backoff.
    pub(super) fn record_check(&self, status: HealthStatus, now: Duration) {
        if self.check.finish(status, now) {
            self.record_response(true, 0);
        }
    }

    fn record_response(&self, is_write: bool, avoided_until_us: u64) {
        if is_write || !self.has_failed_write.load(Ordering::Relaxed) {
            self.has_failed_write.store(false, Ordering::Relaxed);
            self.failure_count.store(0, Ordering::Relaxed);
            self.avoided_until_us.store(avoided_until_us, Ordering::Relaxed);
        }
    }

    /// Returns the node's sort key for health; lower is better. Among nodes in backoff, one that is
    /// only overloaded sorts before one that does not respond.
    fn health_key(&self, now_us: u64) -> (HealthStatus, u32) {
        let penalty = match self.avoided_until_us.load(Ordering::Relaxed) > now_us {
            true => 1 + self.failure_count.load(Ordering::Relaxed),
            false => 0,
        };
        (self.check.status(), penalty)
    }

    /// Returns true if the node is healthy, or if the caller has claimed the probe after the
    /// backoff expired. Only one operation probes, so that only one stalls if the node is still
    /// down.
    fn try_claim_first(&self, now: Duration) -> bool {
        let until_us = self.avoided_until_us.load(Ordering::Relaxed);
        if until_us == 0 {
            return true;
        }
        let failure_count = self.failure_count.load(Ordering::Relaxed) + 1;
        let (next_until_us, ordering) = (backoff_end_us(now, failure_count), Ordering::Relaxed);
        let is_probe = self
            .avoided_until_us
            .compare_exchange(until_us, next_until_us, ordering, ordering)
            .is_ok();
        if is_probe {
            self.failure_count.store(failure_count, Ordering::Relaxed);
        }
        is_probe
    }
}

/// Returns the end of the backoff period after `failure_count` consecutive failures.
fn backoff_end_us(now: Duration, failure_count: u32) -> u64 {
    let backoff = INITIAL_BACKOFF * (1 << (failure_count - 1).min(DOUBLING_COUNT_MAX));
    (now + backoff).as_micros() as u64
}

/// Sorts nodes in order of preference. This may claim the probe of the first node, so the caller
/// must then send its operation there.
pub(super) fn sort(nodes: &mut [&Arc<NodeHealth>], now: Duration) {
    let now_us = now.as_micros() as u64;
    sort_by_snapshot(nodes, |node| {
        let load = node.in_flight_count.load(Ordering::Relaxed) / BUSY_IN_FLIGHT_COUNT;
        (node.health_key(now_us), load, node.rank)
    });
    claim_first(nodes, now);
}

/// Like [`sort`], but only moves the avoided nodes to the end.
pub(super) fn sort_by_health(nodes: &mut [&Arc<NodeHealth>], now: Duration) {
    let now_us = now.as_micros() as u64;
    sort_by_snapshot(nodes, |node| node.health_key(now_us));
    claim_first(nodes, now);
}

/// Sorts stably, and computes each key only once, because concurrent operations change it.
fn sort_by_snapshot<K: Copy + Ord>(nodes: &mut [&Arc<NodeHealth>], key: impl Fn(&NodeHealth) -> K) {
    if nodes.len() > 1 {
        let mut keyed: SmallVec<[_; 5]> = nodes.iter().map(|node| (key(node), *node)).collect();
        keyed.sort_by_key(|(key, _)| *key);
        nodes.iter_mut().zip(&keyed).for_each(|(node, sorted)| *node = sorted.1);
    }
}

/// Moves the first node to the end if another operation is probing it.
fn claim_first(nodes: &mut [&Arc<NodeHealth>], now: Duration) {
    if let [first, _, ..] = nodes
        && !first.is_in_backoff(now)
        && !first.try_claim_first(now)
    {
        nodes.rotate_left(1);
    }
}

/// All nodes that this client knows, by address.
pub(super) struct Nodes {
    seed: u64,
    by_address: Mutex<HashMap<String, Arc<NodeHealth>>>,
}

impl Nodes {
    /// Creates an empty set. The seed determines the order of preference.
    pub(super) fn new(seed: u64) -> Nodes {
        Nodes { seed, by_address: Mutex::default() }
    }

    /// Returns the node at `address`, adding it if it is new.
    pub(super) fn get_or_insert(&self, address: &str) -> Arc<NodeHealth> {
        let mut by_address = self.by_address.lock();
        if let Some(node) = by_address.get(address) {
            return Arc::clone(node);
        }
        let mut hasher = DefaultHasher::new();
        (self.seed, address).hash(&mut hasher);
        let rank = hasher.finish();
        let node = Arc::new(NodeHealth { address: address.to_owned(), rank, ..Default::default() });
        by_address.insert(address.to_owned(), Arc::clone(&node));
        node
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_THRESHOLD: Duration = Duration::ZERO;
    const INFINITE_THRESHOLD: Duration = Duration::MAX;
    /// The time at which the test's clock starts.
    const START: Duration = Duration::ZERO;

    /// Returns 3 nodes in order of preference.
    fn three_nodes(seed: u64) -> [Arc<NodeHealth>; 3] {
        let nodes = Nodes::new(seed);
        let mut ranked_nodes = ["a", "b", "c"].map(|address| nodes.get_or_insert(address));
        ranked_nodes.sort_by_key(|node| node.rank);
        ranked_nodes
    }

    /// Returns the index of the node that the next operation would try first.
    fn first_choice(ranked_nodes: &[Arc<NodeHealth>; 3], now: Duration) -> usize {
        let mut order: Vec<&Arc<NodeHealth>> = ranked_nodes.iter().collect();
        sort(&mut order, now);
        ranked_nodes.iter().position(|node| Arc::ptr_eq(node, order[0])).unwrap()
    }

    #[test]
    fn same_node_is_preferred_until_it_is_busy() {
        let (ranked_nodes, clock) = (three_nodes(7), Clock::start());
        let mut in_flight: Vec<InFlight<'_>> = Vec::new();
        for _ in 0..BUSY_IN_FLIGHT_COUNT {
            assert_eq!(first_choice(&ranked_nodes, START), 0);
            in_flight.push(ranked_nodes[0].begin(clock, clock.elapsed(), INFINITE_THRESHOLD, true));
        }
        assert_eq!(first_choice(&ranked_nodes, START), 1);
        in_flight.pop();
        assert_eq!(first_choice(&ranked_nodes, START), 0);
    }

    #[test]
    fn failing_node_that_passes_its_checks_gets_single_probes_with_exponential_backoff() {
        let (ranked_nodes, clock) = (three_nodes(7), Clock::start());
        // Operations that fail together count as one failure.
        let concurrent =
            [(); 9].map(|()| ranked_nodes[0].begin(clock, clock.elapsed(), NO_THRESHOLD, true));
        drop(concurrent);
        assert_eq!(first_choice(&ranked_nodes, START), 1);
        let mut now = clock.elapsed() + INITIAL_BACKOFF;
        assert_eq!(first_choice(&ranked_nodes, now), 1, "a check must precede the probe");
        ranked_nodes[0].record_check(HealthStatus::Healthy, START);
        assert_eq!(first_choice(&ranked_nodes, START), 1);
        for doubling in 1..10 {
            assert_eq!(first_choice(&ranked_nodes, now), 0, "{doubling}");
            assert_eq!(
                first_choice(&ranked_nodes, now),
                1,
                "only one operation may probe the node"
            );
            let backoff = INITIAL_BACKOFF * (1 << doubling.min(DOUBLING_COUNT_MAX));
            assert_eq!(first_choice(&ranked_nodes, now + backoff / 2), 1, "{doubling}");
            now += backoff;
        }
        ranked_nodes[0].begin(clock, clock.elapsed(), INFINITE_THRESHOLD, false).succeed();
        assert_eq!(
            first_choice(&ranked_nodes, now - INITIAL_BACKOFF),
            1,
            "a successful read must not clear a write failure"
        );
        ranked_nodes[0].begin(clock, clock.elapsed(), INFINITE_THRESHOLD, true).succeed();
        assert_eq!([first_choice(&ranked_nodes, now), first_choice(&ranked_nodes, now)], [0, 0]);
    }

    #[test]
    fn overloaded_node_is_preferred_to_an_unresponsive_one() {
        let (ranked_nodes, clock) = (three_nodes(7), Clock::start());
        ranked_nodes[0].begin(clock, clock.elapsed(), INFINITE_THRESHOLD, true).fail();
        ranked_nodes[1]
            .begin(clock, clock.elapsed(), INFINITE_THRESHOLD, true)
            .back_off(INITIAL_BACKOFF);
        assert_eq!(first_choice(&ranked_nodes, START), 2);
        ranked_nodes[2]
            .begin(clock, clock.elapsed(), INFINITE_THRESHOLD, true)
            .back_off(INITIAL_BACKOFF);
        assert_eq!(first_choice(&ranked_nodes, START), 1);
        // An operation that is cancelled early does not count against the node.
        drop(ranked_nodes[1].begin(clock, clock.elapsed(), INFINITE_THRESHOLD, true));
        assert_eq!(first_choice(&ranked_nodes, START), 1);
    }

    #[test]
    fn recovery_ends_the_backoff() {
        let (ranked_nodes, clock) = (three_nodes(7), Clock::start());
        for status in [HealthStatus::Impaired, HealthStatus::Unresponsive] {
            ranked_nodes[0].begin(clock, clock.elapsed(), INFINITE_THRESHOLD, true).fail();
            ranked_nodes[0].record_check(status, START);
            assert_eq!(first_choice(&ranked_nodes, Duration::from_secs(3600)), 1);
            ranked_nodes[0].record_check(HealthStatus::Healthy, START);
            assert_eq!(first_choice(&ranked_nodes, START), 0);
        }
    }

    #[test]
    fn clients_prefer_different_nodes() {
        let first_choices = (0..300).map(|seed| three_nodes(seed)[0].address.clone());
        let first_choices: Vec<String> = first_choices.collect();
        for address in ["a", "b", "c"] {
            assert!(
                first_choices.iter().filter(|first| *first == address).count() > 60,
                "{address}"
            );
        }
    }
}
