//! Paces the operations of all workloads, and sends their attempts to random nodes.
//!
//! Operations start at a fixed rate, whether or not earlier ones have completed, so a stopped node
//! does not stop the load. They come in bursts on one key, which makes them race.

use crate::connection::{Connection, Request, Response};
use crate::network::MACHINE_COUNT;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use treering_client::proto::{ErrorReason, WriteOptions};
use treering_random::Random;

/// Each workload uses this many keys at a time. They change every [`GENERATION`], so that histories
/// stay short and most keys have to keep their state through many faults.
const ACTIVE_KEY_COUNT: u64 = 3;
const GENERATION: Duration = Duration::from_secs(4);
const THROTTLE_DIVISOR: u32 = 4;
const BURST_COUNT_MAX: u64 = 3;
const IN_FLIGHT_COUNT_MAX: usize = 256;
const ATTEMPT_COUNT_MAX: u64 = 5;
/// One in this many responses to a write across partitions is discarded, so that the number of
/// their retries does not depend on the speed of the machine.
const DISCARD_ODDS: u64 = 8;
/// A client abandons an operation if an attempt has no response for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The progress of an operation.
pub(crate) enum Event {
    /// A write is about to be retried after an unknown outcome, at this time.
    Retry(Duration),
    /// An attempt has ended. The text has its route and its result.
    Attempt(String),
}

/// Why an operation has no response.
pub(crate) enum Failure {
    /// The operation had no effect.
    Rejected,
    /// The write may have been applied.
    Unknown,
    /// An attempt may still be in transit.
    Abandoned,
}

pub(crate) struct Dispatcher {
    started_at: Instant,
    connections: Vec<Connection>,
    /// The machines that receive requests.
    pub(crate) targets: Mutex<Vec<usize>>,
    /// True while the operations start at a fraction of their rate.
    is_throttled: AtomicBool,
    /// True while no operation starts.
    is_paused: AtomicBool,
    is_stopped: AtomicBool,
}

impl Dispatcher {
    /// Call this inside a Tokio runtime.
    pub(crate) fn new() -> Arc<Dispatcher> {
        Arc::new(Dispatcher {
            started_at: Instant::now(),
            connections: (0..MACHINE_COUNT).map(Connection::new).collect(),
            targets: Mutex::default(),
            is_throttled: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
        })
    }

    /// Returns the time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Starts about `rate` operations per second until [`Dispatcher::stop`], then waits for them.
    /// `operation` receives one of `workloads`, and the number of a key.
    pub(crate) async fn generate<W: Copy, F: Future<Output: Send> + Send + 'static>(
        &self,
        rate: u32,
        workloads: &[W],
        mut random: Random,
        operation: impl Fn(W, u64, Random) -> F,
    ) {
        let mut tasks = JoinSet::new();
        while !self.is_stopped() {
            let count = 1 + random.below(BURST_COUNT_MAX);
            let divisor = if self.is_throttled.load(SeqCst) { THROTTLE_DIVISOR } else { 1 };
            tokio::time::sleep(Duration::from_secs(count) * divisor / rate).await;
            while let Some(result) = tasks.try_join_next() {
                result.expect("a client does not panic");
            }
            if self.is_paused.load(SeqCst) {
                continue;
            }
            let newest = self.now().as_secs() / GENERATION.as_secs();
            let generation = if random.one_in(5) { random.below(newest + 1) } else { newest };
            let number = generation * ACTIVE_KEY_COUNT + random.below(ACTIVE_KEY_COUNT);
            let workload = *random.pick(workloads);
            for _ in 0..count.min((IN_FLIGHT_COUNT_MAX - tasks.len()) as u64) {
                tasks.spawn(operation(workload, number, Random::scrambled(random.next_u64())));
            }
        }
        tasks.join_all().await;
    }

    /// Lowers or restores the rate, to leave CPU time for other requests.
    pub(crate) fn set_throttled(&self, is_throttled: bool) {
        self.is_throttled.store(is_throttled, SeqCst);
    }

    /// Pauses or resumes the workloads. The operations in flight continue.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, SeqCst);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(SeqCst)
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, SeqCst);
    }

    pub(crate) fn stray_response_count(&self) -> u64 {
        self.connections.iter().map(Connection::stray_response_count).sum()
    }

    /// Sends one operation, with retries as in `docs/developing/clients.md`. `request` receives the
    /// operation ID, the age and the timeout of each attempt.
    pub(crate) async fn send(
        &self,
        is_write: bool,
        request: impl Fn(WriteOptions) -> Request,
        record: impl Fn(Event),
        random: &mut Random,
    ) -> Result<Response, Failure> {
        let (start, mut is_unknown) = (self.now(), false);
        let mut options =
            WriteOptions { operation: random.next_u64().max(1), ..WriteOptions::default() };
        for attempt in 0..=random.below(ATTEMPT_COUNT_MAX) {
            if attempt > 0 {
                tokio::time::sleep(Duration::from_millis(random.below(200))).await;
            }
            let targets = self.targets.lock().clone();
            if targets.is_empty() {
                continue;
            }
            if is_unknown {
                let now = self.now();
                options.age_ms = (now - start).as_millis() as u32 + 1;
                record(Event::Retry(now));
            }
            // Short timeouts cause unknown outcomes and retries.
            options.timeout_ms = random.weighted(&[(2, 1), (50, 2), (1000, 7)]);
            let (machine, is_piped) = (*random.pick(&targets), random.one_in(2));
            let route = format!("{} {machine}", if is_piped { "pipe" } else { "unary" });
            let (connection, request) = (&self.connections[machine], request(options));
            let is_keyed = matches!(&request, Request::Transact(it) if it.key.is_empty());
            let sending = async {
                match is_piped {
                    true => connection.send(request).await,
                    false => connection.call(request).await,
                }
            };
            let Ok(result) = tokio::time::timeout(RESPONSE_TIMEOUT, sending).await else {
                record(Event::Attempt(format!("{route}: abandoned")));
                return Err(Failure::Abandoned);
            };
            if is_write && is_keyed && result.is_ok() && random.one_in(DISCARD_ODDS) {
                record(Event::Attempt(format!("{route}: discarded")));
                is_unknown = true;
                continue;
            }
            let description = result.as_ref().map_or_else(|it| format!("{it:?}"), |_| "ok".into());
            record(Event::Attempt(format!("{route}: {description}")));
            match result {
                Ok(response) => return Ok(response),
                Err(
                    ErrorReason::UnknownOutcome | ErrorReason::Forgotten | ErrorReason::Unspecified,
                ) => is_unknown = is_write,
                Err(_) => {}
            }
        }
        Err(if is_unknown { Failure::Unknown } else { Failure::Rejected })
    }
}
