//! Measures the cost of replication on top of the store.
//!
//! ```text
//! cargo run --profile dist -p treering-scenarios --all-features --bin cost -- \
//!     [steps | sums] [ROUNDS]
//! ```
//!
//! - `steps` measures the time in [`Node::step`] per quorum write, summed over all replicas. A
//!   *step* is one event handled by a node's state machine. The benchmark runs 3 nodes in one
//!   thread on in-memory stores, and times only the steps, not the harness that routes messages and
//!   executes store requests. Background work (heartbeats, sweeps, anti-entropy) is reported
//!   separately.
//! - `sums` measures how much the Merkle leaf digests (sums of record hashes, updated by each
//!   write) slow down local writes. It writes to a single node on the LSM engine, alternately with
//!   and without digests, each time into a new database.
//!
//! Times are CPU times, to reduce noise from other processes. Only throughput uses the wall clock.
//! Allocation counts are deterministic.
//!
//! The digest overhead is relative to a whole node, including the protocol. Both variants hash
//! every record, so hashing is not part of the overhead.

use bytes::Bytes;
use mimalloc::MiMalloc;
use rustix::time::{ClockId, clock_gettime};
use std::alloc::{GlobalAlloc, Layout};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::{Duration, Instant};
use treering_lsm::{Db, KeyspaceOptions, Options};
use treering_random::Random;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Cluster, Command, RETRY_MS, Settings};
use treering_replication::node::{Input, Node, builtin_engine};
use treering_replication::placement::ReplicationFactor;
use treering_replication::protocol::{Now, Output, RequestId};
use treering_replication::request::{Entry, Level, Request, Response, Write};
use treering_replication::storage::{
    Change, ColumnFamily, Key, LsmStore, Store, StoreError, StoreRequest, StoreResponse,
    matches_hashes,
};
use treering_replication::version::{Conflict, OperationId};

type BoxError = Box<dyn std::error::Error>;

const VALUE_BYTES: usize = 100;
/// The number of keys in the `steps` benchmark. Each round writes all of them.
const KEY_COUNT: u64 = 20_000;
/// The numbers of concurrent writes to measure. Concurrency affects cache and allocator behaviour.
const CONCURRENCY_LEVELS: [u64; 3] = [1, 8, 64];
/// The simulated time per write.
const WRITE_US: u64 = 10;
/// The number of keys in the `sums` benchmark. Each variant writes all of them twice per round.
const LSM_KEY_COUNT: u64 = 250_007;
/// The wall clock at simulated time 0, a date in 2026.
const WALL_MS: u64 = 1_790_000_000_000;

/// Wraps the server's allocator to count allocations per thread.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

// SAFETY: All calls are forwarded to `MiMalloc`. The counter neither allocates nor has a
// destructor.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: The caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: The caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { MiMalloc.dealloc(memory, layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: The caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { MiMalloc.realloc(memory, layout, bytes) }
    }
}

fn key(number: u64) -> Key {
    Key::new(format!("user{number:012}").as_bytes(), b"").expect("a short key is valid")
}

/// Formats samples as "median (minimum to maximum)".
fn summarize(mut samples: Vec<f64>) -> String {
    samples.sort_unstable_by(f64::total_cmp);
    let (min, max) = (samples[0], samples[samples.len() - 1]);
    format!("{:.2} ({min:.2} to {max:.2})", samples[samples.len() / 2])
}

/// Returns the CPU time that the thread or process has used, depending on `clock`.
fn cpu_time(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns the median cost of reading the thread's CPU clock.
fn clock_overhead() -> Duration {
    let mut samples: Vec<Duration> = (0..10_001)
        .map(|_| {
            let start = cpu_time(ClockId::ThreadCPUTime);
            cpu_time(ClockId::ThreadCPUTime) - start
        })
        .collect();
    samples.sort_unstable();
    samples[samples.len() / 2]
}

/// An in-memory store that keeps only records, and discards digests and system state. It copies
/// values in and out, as a real store does.
#[derive(Default)]
struct RecordStore(RefCell<HashMap<Bytes, Vec<u8>>>);

impl RecordStore {
    fn read(&self, keys: &[Bytes]) -> StoreResponse {
        let records = self.0.borrow();
        let value = |key| records.get(key).map(|value| Bytes::from_owner(value.clone()));
        StoreResponse::Values(keys.iter().map(value).collect())
    }

    fn write(&self, changes: &[Change]) -> StoreResponse {
        let mut records = self.0.borrow_mut();
        for change in changes {
            let Change::Put(ColumnFamily::Records(_), key, value) = change else { continue };
            if !records.contains_key(key) {
                records.insert(Bytes::copy_from_slice(key), Vec::with_capacity(512));
            }
            let record = records.get_mut(key).expect("the key was inserted above");
            record.clear();
            record.extend_from_slice(value);
        }
        StoreResponse::Written
    }
}

impl Store for RecordStore {
    fn execute(&self, request: &StoreRequest) -> Result<StoreResponse, StoreError> {
        Ok(match request {
            StoreRequest::Read(ColumnFamily::Records(_), keys, _) => self.read(keys),
            StoreRequest::Read(_, keys, _) => {
                StoreResponse::Values(keys.iter().map(|_| None).collect())
            }
            StoreRequest::Scan(..) => StoreResponse::Page { entries: Vec::new(), is_last: true },
            StoreRequest::Write { changes, .. } => self.write(changes),
            StoreRequest::WriteIf { keys, hashes, changes, .. } => match self.read(keys) {
                StoreResponse::Values(values) if matches_hashes(&values, hashes) => {
                    self.write(changes)
                }
                mismatch => mismatch,
            },
            other => panic!("the benchmark's store cannot execute {other:?}"),
        })
    }
}

/// An event to deliver, as (index of the node, whether a client write caused it, event).
type QueuedEvent = (usize, bool, Input);

/// Drives a cluster in one thread, in place of the server, and measures the nodes' steps.
struct Harness<S> {
    nodes: Vec<Node>,
    stores: Vec<S>,
    /// Whether to drop the Merkle digest updates from store requests.
    skips_digests: bool,
    key_count: u64,
    now_us: u64,
    queue: Vec<QueuedEvent>,
    /// A buffer that is reused across batches, as in the server.
    outputs: Vec<Output>,
    acknowledged_count: u64,
    /// The CPU time of steps caused by writes (index 0), and of background steps (index 1).
    step_time: [Duration; 2],
    /// The number of steps, indexed like `step_time`.
    step_counts: [u64; 2],
    /// The allocations in steps caused by writes.
    allocations: u64,
    /// The cost of reading the clock, which is subtracted from each measurement.
    clock_overhead: Duration,
    /// The wall time and CPU time spent building requests.
    request_build_time: (Duration, Duration),
}

impl<S: Store> Harness<S> {
    /// Creates one node per store, and a keyspace that is replicated to all nodes.
    fn new(stores: Vec<S>, key_count: u64) -> Result<(Harness<S>, KeyspaceId), BoxError> {
        let node_count = stores.len() as u64;
        let mut cluster = Cluster::default();
        for _ in 0..node_count {
            let (datacenter, rack) = ("east".to_owned(), "r1".to_owned());
            cluster.apply(&Command::AddNode { weight: 100, datacenter, rack })?;
        }
        cluster.apply(&Command::CreateKeyspace(Settings {
            name: "cost".to_owned(),
            engine: "quorum".to_owned(),
            factor: ReplicationFactor::Total(node_count as u16),
            tablets: Tablets::new(256)?,
            conflict: Conflict::Siblings,
            retry_ms: RETRY_MS,
        }))?;
        let mut harness = Harness {
            nodes: (1..=node_count)
                .map(|id| Node::with_engines(NodeId(id), id, builtin_engine))
                .collect(),
            stores,
            skips_digests: false,
            key_count,
            now_us: 1_000_000,
            queue: Vec::new(),
            outputs: Vec::new(),
            acknowledged_count: 0,
            step_time: [Duration::ZERO; 2],
            step_counts: [0; 2],
            allocations: 0,
            clock_overhead: clock_overhead(),
            request_build_time: (Duration::ZERO, Duration::ZERO),
        };
        let state_events = (0..node_count as usize)
            .map(|node_index| (node_index, false, Input::Cluster(cluster.clone())));
        harness.queue = state_events.collect();
        // Give the nodes 2 simulated seconds to start and exchange heartbeats.
        for _ in 0..2000 {
            harness.advance(1000);
        }
        let keyspace = cluster.find_keyspace("cost")?;
        Ok((harness, keyspace))
    }

    /// Advances time, then processes the queued events and all events that they cause.
    fn advance(&mut self, after_us: u64) {
        self.now_us += after_us;
        let is_due = |node: &Node| node.next_us().is_some_and(|next_us| next_us <= self.now_us);
        let due = self.nodes.iter().enumerate().filter(|(_, node)| is_due(node));
        // Fire the timers first, so that their work is not charged to a write.
        let mut batch: Vec<QueuedEvent> =
            due.map(|(node_index, _)| (node_index, false, Input::Time)).collect();
        let now = Now { steady_us: self.now_us, wall_us: WALL_MS * 1000 + self.now_us };
        while !batch.is_empty() || !self.queue.is_empty() {
            if batch.is_empty() {
                batch = std::mem::take(&mut self.queue);
            }
            // Time the background events and the write events separately.
            for is_write in [false, true] {
                let events = batch.extract_if(.., |queued| queued.1 == is_write);
                let events: Vec<QueuedEvent> = events.collect();
                if events.is_empty() {
                    continue;
                }
                // For each step, the node's index and the end of its outputs in `outputs`.
                let mut action_ends = Vec::with_capacity(events.len());
                let mut outputs = std::mem::take(&mut self.outputs);
                self.step_counts[usize::from(!is_write)] += events.len() as u64;
                let allocations_at_start = ALLOCATIONS.get();
                let start = cpu_time(ClockId::ThreadCPUTime);
                for (node_index, _, event) in events {
                    outputs.extend(self.nodes[node_index].process(now, [event]).drain());
                    action_ends.push((node_index, outputs.len()));
                }
                self.allocations +=
                    u64::from(is_write) * (ALLOCATIONS.get() - allocations_at_start);
                self.step_time[usize::from(!is_write)] +=
                    (cpu_time(ClockId::ThreadCPUTime) - start).saturating_sub(self.clock_overhead);
                // Perform each step's outputs, outside the timed section.
                let mut remaining_actions = outputs.drain(..);
                let mut actions_start = 0;
                for (node_index, end) in action_ends {
                    let step_actions = remaining_actions.by_ref().take(end - actions_start);
                    step_actions
                        .for_each(|output| self.execute_action(node_index, is_write, output));
                    actions_start = end;
                }
                drop(remaining_actions);
                self.outputs = outputs;
            }
        }
    }

    fn execute_action(&mut self, node_index: usize, is_write: bool, output: Output) {
        match output {
            Output::Send { to, message } => {
                let from = self.nodes[node_index].id();
                self.queue.push((to.0 as usize - 1, is_write, Input::Message { from, message }));
            }
            Output::Store { ticket, mut request } => {
                if let StoreRequest::Write { changes, .. } | StoreRequest::WriteIf { changes, .. } =
                    &mut request
                    && self.skips_digests
                {
                    let others = changes.iter().filter(|it| !matches!(it, Change::Add(..)));
                    *changes = Vec::from_iter(others.cloned()).into();
                }
                let reply = self.stores[node_index].execute(&request);
                self.queue.push((node_index, is_write, Input::Stored { ticket, result: reply }));
            }
            Output::Respond { response: Response::Written(_), .. } => self.acknowledged_count += 1,
            Output::Respond { response, .. } => panic!("a write failed: {response:?}"),
            _ => {}
        }
    }

    /// Writes every key once in scattered order, `concurrency` at a time. Returns the CPU
    /// microseconds per write, indexed like `step_time`.
    fn run_round(
        &mut self,
        keyspace: KeyspaceId,
        random: &mut Random,
        concurrency: u64,
    ) -> [f64; 2] {
        (self.step_time, self.step_counts, self.acknowledged_count) =
            ([Duration::ZERO; 2], [0; 2], 0);
        self.allocations = 0;
        let (key_count, node_count) = (self.key_count, self.nodes.len() as u64);
        let first_key = random.below(key_count);
        for batch_start in (0..key_count).step_by(concurrency as usize) {
            // Building the requests is timed (wall, CPU), so that it can be subtracted.
            let start = (Instant::now(), cpu_time(ClockId::ThreadCPUTime));
            let numbers = batch_start..(batch_start + concurrency).min(key_count);
            for number in numbers {
                // 7919 is coprime to the key count, so each key occurs once.
                let key = key((first_key + number * 7919) % key_count);
                let value = Some(Bytes::from(vec![number as u8; VALUE_BYTES]));
                let entries = vec![Entry { key, value, seen: None, expires: None }];
                let operation = OperationId(random.next_u64().max(1));
                let write = Write::new(entries, Level::Quorum).with_operation(operation);
                let request = Request::Write(write);
                let event = Input::Request { id: RequestId(number), keyspace, request };
                self.queue.push((random.below(node_count) as usize, true, event));
            }
            self.request_build_time.0 += start.0.elapsed();
            self.request_build_time.1 += cpu_time(ClockId::ThreadCPUTime) - start.1;
            self.advance(concurrency * WRITE_US);
        }
        assert_eq!(self.acknowledged_count, key_count, "every write must be acknowledged");
        self.step_time.map(|time| time.as_secs_f64() * 1e6 / key_count as f64)
    }
}

/// Runs the `steps` benchmark, after one warm-up round.
fn bench_steps(rounds: usize) -> Result<(), BoxError> {
    let stores = (0..3).map(|_| RecordStore::default()).collect();
    let (mut harness, keyspace) = Harness::new(stores, KEY_COUNT)?;
    let mut random = Random::new(1);
    harness.run_round(keyspace, &mut random, 64);
    let mut samples = CONCURRENCY_LEVELS.map(|_| Vec::new());
    let mut background = Vec::new();
    for _ in 0..rounds {
        for (concurrency, samples) in CONCURRENCY_LEVELS.into_iter().zip(&mut samples) {
            let [write_us, background_us] = harness.run_round(keyspace, &mut random, concurrency);
            samples.push(write_us);
            background.push(background_us);
        }
    }
    println!(
        "step time per quorum write in us, summed over replicas, with mimalloc: median (min to max)"
    );
    for (concurrency, samples) in CONCURRENCY_LEVELS.into_iter().zip(samples) {
        println!("  {concurrency:2} in flight:    {}", summarize(samples));
    }
    println!("  background:      {}", summarize(background));
    println!("  steps per write: {:.2}", harness.step_counts[0] as f64 / KEY_COUNT as f64);
    println!("  allocations:     {:.2}", harness.allocations as f64 / KEY_COUNT as f64);
    Ok(())
}

/// Writes to a single node with a new database. Returns thousands of writes per second, then the
/// process's CPU microseconds per write. The CPU time includes flushes and compactions.
fn write_locally(has_digests: bool, seed: u64) -> Result<[f64; 2], BoxError> {
    let directory = std::env::temp_dir().join(format!("treering-cost-{}", std::process::id()));
    let mut options = Options::default();
    // Use small memtables, so that each run has about 12 flushes and some compactions.
    options.write_buffer_bytes = Some(8 << 20);
    let store = LsmStore::new(Db::open(&directory, options)?, KeyspaceOptions::default());
    let (mut harness, keyspace) = Harness::new(vec![store], LSM_KEY_COUNT)?;
    harness.skips_digests = !has_digests;
    let mut random = Random::new(seed);
    let start = (Instant::now(), cpu_time(ClockId::ProcessCPUTime));
    for _ in 0..2 {
        harness.run_round(keyspace, &mut random, 64);
    }
    let wall_time = start.0.elapsed() - harness.request_build_time.0;
    let cpu_used = cpu_time(ClockId::ProcessCPUTime) - start.1 - harness.request_build_time.1;
    drop(harness);
    std::fs::remove_dir_all(&directory)?;
    let write_count = 2.0 * LSM_KEY_COUNT as f64;
    Ok([write_count / wall_time.as_secs_f64() / 1e3, cpu_used.as_secs_f64() * 1e6 / write_count])
}

/// Runs the `sums` benchmark, which measures the overhead of the Merkle leaf digests.
fn bench_digests(rounds: usize) -> Result<(), BoxError> {
    // One pair of runs per round. `pair[0]` is the run without digests and `pair[1]` the run with
    // them. Each is [throughput, CPU time per write].
    let mut samples = Vec::new();
    for round in 0..rounds {
        // Alternate the order, because the first run of a pair has an idle disk.
        let mut pair = [[0.0; 2]; 2];
        for has_digests in [round % 2 == 0, round % 2 != 0] {
            pair[usize::from(has_digests)] = write_locally(has_digests, round as u64)?;
        }
        samples.push(pair);
    }
    let summarize_metric =
        |metric: &dyn Fn(&[[f64; 2]; 2]) -> f64| summarize(samples.iter().map(metric).collect());
    println!("writes to a single node on the LSM engine: median (min to max)");
    println!("  without digests, 1000 writes/s:   {}", summarize_metric(&|pair| pair[0][0]));
    println!("  with digests, 1000 writes/s:      {}", summarize_metric(&|pair| pair[1][0]));
    println!(
        "  throughput loss, percent:         {}",
        summarize_metric(&|pair| 100.0 * (1.0 - pair[1][0] / pair[0][0]))
    );
    println!("  without digests, CPU us/write:    {}", summarize_metric(&|pair| pair[0][1]));
    println!("  with digests, CPU us/write:       {}", summarize_metric(&|pair| pair[1][1]));
    println!(
        "  CPU increase, percent:            {}",
        summarize_metric(&|pair| 100.0 * (pair[1][1] / pair[0][1] - 1.0))
    );
    Ok(())
}

fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let rounds = args.iter().find_map(|arg| arg.parse().ok()).unwrap_or(7);
    let is_selected =
        |part: &str| args.iter().all(|arg| arg.parse::<usize>().is_ok() || arg == part);
    if is_selected("steps") {
        bench_steps(rounds)?;
    }
    if is_selected("sums") {
        bench_digests(rounds)?;
    }
    Ok(())
}
