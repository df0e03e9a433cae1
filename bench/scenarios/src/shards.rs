//! Measures how quorum writes scale with threads, without the network.
//!
//! ```text
//! cargo run --profile dist -p treering-scenarios --all-features --bin shards -- \
//!     DIRECTORY [THREADS] [ROUNDS] [PUTS]
//! ```
//!
//! Three nodes run in one process, each with the server's driver and its own database. Queues in
//! memory replace the peer links. Each thread keeps a window of unsynced `QUORUM` puts in flight,
//! and delivers the messages of one shard. A run uses one core per thread, also for flushes and
//! compactions. Every run makes the same number of puts, so it does the same background work.
//!
//! These runs alternate: 1 thread, all threads with 1 shard, a shard per thread, and a separate
//! cluster per thread. The last shares nothing, so it shows how well the machine itself scales.

use bytes::Bytes;
use clap::Parser;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use treering_lsm::{Db, Options};
use treering_random::Random;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Cluster, Command, Outcome, RETRY_MS, Settings};
use treering_replication::node::{Input, Node, builtin_engine};
use treering_replication::placement::ReplicationFactor;
use treering_replication::request::{Entry, Level, Request, Response, Write};
use treering_replication::storage::{Key, LsmStore, record_options};
use treering_replication::version::Conflict;
use treering_server::base::clock::Clock;
use treering_server::driver::Driver;
use treering_server::net::links::Transport;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const NODE_COUNT: usize = 3;
const KEY_COUNT: u64 = 100_000;
const VALUE: Bytes = Bytes::from_static(&[b'v'; 100]);
/// The puts that one thread has in flight.
const WINDOW: u64 = 192;
const WARM_UP_COUNT: u64 = 20_000;

#[derive(Parser)]
struct Arguments {
    /// Directory for the temporary databases
    directory: PathBuf,
    /// Number of threads and cores to compare with 1
    #[arg(default_value_t = 2)]
    threads: usize,
    /// Number of rounds
    #[arg(default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Number of puts in each run
    #[arg(default_value_t = 200_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(WARM_UP_COUNT + 1..))]
    puts: u64,
}

/// The messages in transit for one thread, indexed by sender and receiver.
#[derive(Default)]
#[repr(align(128))]
struct Mailbox(Mutex<[[Vec<Bytes>; NODE_COUNT]; NODE_COUNT]>);

struct Sender {
    node: usize,
    mailboxes: Arc<[Mailbox]>,
}

impl Transport for Sender {
    fn send_all(&self, shard: usize, messages: &mut Vec<(NodeId, Bytes)>) {
        let mut queues = self.mailboxes[shard % self.mailboxes.len()].0.lock();
        for (to, message) in messages.drain(..) {
            queues[self.node][to.0 as usize - 1].push(message);
        }
    }
}

/// The puts of one thread that have completed.
#[derive(Default)]
#[repr(align(128))]
struct Completions {
    succeeded: AtomicU64,
    failed: AtomicU64,
}

/// Restricts this thread, and those that it starts, to the first `count` cores.
fn use_cores(count: usize) -> Result<()> {
    // SAFETY: the set is plain data of the stated size, and the indexes are within it.
    let result = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        (0..count.min(libc::CPU_SETSIZE as usize)).for_each(|core| libc::CPU_SET(core, &mut set));
        libc::sched_setaffinity(0, size_of_val(&set), &raw const set)
    };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error().into()) }
}

fn create_cluster() -> Result<(Cluster, KeyspaceId)> {
    let mut cluster = Cluster::default();
    for _ in 0..NODE_COUNT {
        let (datacenter, rack) = ("east".to_owned(), "a".to_owned());
        cluster.apply(&Command::AddNode { weight: 100, datacenter, rack })?;
    }
    let settings = Settings {
        name: "default".to_owned(),
        engine: "quorum".to_owned(),
        factor: ReplicationFactor::Total(3),
        tablets: Tablets::new(256)?,
        conflict: Conflict::Siblings,
        retry_ms: RETRY_MS,
    };
    match cluster.apply(&Command::CreateKeyspace(settings))? {
        Outcome::Keyspace(keyspace) => Ok((cluster, keyspace)),
        outcome => Err(format!("expected a keyspace, got {outcome:?}").into()),
    }
}

/// Writes and delivers messages until all threads together have completed `count` puts.
fn drive(
    drivers: &[Arc<Driver>],
    keyspace: KeyspaceId,
    (mailbox, seed): (&Mailbox, u64),
    (total, count): (&AtomicU64, u64),
) -> Result<()> {
    let (completions, mut random) = (Arc::new(Completions::default()), Random::new(seed));
    let (mut sent_count, mut reported_count) = (0, 0);
    loop {
        let succeeded = completions.succeeded.load(Relaxed);
        let new_count = succeeded - std::mem::replace(&mut reported_count, succeeded);
        if total.fetch_add(new_count, Relaxed) >= count {
            return Ok(());
        }
        // A node refuses puts until it has started.
        let failed = completions.failed.load(Relaxed);
        if failed > 0 && count != WARM_UP_COUNT {
            return Err(format!("{failed} puts failed").into());
        }
        let end = succeeded + failed + WINDOW;
        let mut is_idle = sent_count == end;
        for _ in std::mem::replace(&mut sent_count, end)..end {
            let number = random.below(KEY_COUNT);
            let entry = Entry::put(&Key::new(&number.to_le_bytes(), b"")?, VALUE);
            let request = Request::from(Write::new(vec![entry], Level::Quorum));
            let completions = Arc::clone(&completions);
            let count = move |response| {
                let Completions { succeeded, failed } = &*completions;
                let is_written = matches!(response, Response::Written(_));
                if is_written { succeeded } else { failed }.fetch_add(1, Relaxed);
            };
            let _is_queued =
                drivers[number as usize % NODE_COUNT].enqueue(keyspace, request, count);
        }
        drivers.iter().for_each(|driver| driver.process_inbox());
        let queues = std::mem::take(&mut *mailbox.0.lock());
        for (from, queues) in queues.into_iter().enumerate() {
            for (driver, messages) in drivers.iter().zip(queues).filter(|it| !it.1.is_empty()) {
                is_idle = false;
                driver.receive(NodeId(from as u64 + 1), messages);
            }
        }
        if is_idle {
            std::thread::sleep(Duration::from_micros(20));
        }
    }
}

/// Runs `work` on a thread for each of `items`, and returns the results.
fn in_parallel<I: Send, T: Send>(
    items: impl Iterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = items.map(|item| scope.spawn(move || work(item))).collect();
        threads.into_iter().map(|it| it.join().map_err(|_| "a thread panicked")?).collect()
    })
}

/// Returns the puts per second of one cluster.
fn measure(arguments: &Arguments, threads: usize, shards: usize) -> Result<f64> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let _context = runtime.enter();
    let directory = tempfile::tempdir_in(&arguments.directory)?;
    let (cluster, keyspace) = create_cluster()?;
    let mailboxes: Arc<[Mailbox]> = (0..threads).map(|_| Mailbox::default()).collect();
    let (clock, runtimes, mut drivers) = (Clock::start(), vec![Handle::current(); shards], vec![]);
    for node in 0..NODE_COUNT {
        let db = Db::open(directory.path().join(node.to_string()), Options::default())?;
        let store = Arc::new(LsmStore::new(db, record_options()));
        let sender = Arc::new(Sender { node, mailboxes: Arc::clone(&mailboxes) });
        let node = Node::with_engines(NodeId(node as u64 + 1), node as u64, builtin_engine);
        let (driver, _proposals) = Driver::start_sharded(node, store, sender, clock, &runtimes)?;
        driver.deliver(Input::Cluster(cluster.clone()));
        drivers.push(driver);
    }
    let run = |count: u64, first_seed: u64| {
        let total = AtomicU64::new(0);
        let seats = mailboxes.iter().zip(first_seed..);
        in_parallel(seats, |seat| drive(&drivers, keyspace, seat, (&total, count)))
    };
    run(WARM_UP_COUNT, 1)?;
    let started = Instant::now();
    run(arguments.puts, 1 + threads as u64)?;
    let seconds = started.elapsed().as_secs_f64();
    runtime.shutdown_background();
    drivers.iter().try_for_each(|driver| driver.store().db().clone().close())?;
    Ok(arguments.puts as f64 / seconds)
}

/// Formats the median and the range.
fn summarize(mut values: Vec<f64>, decimals: usize) -> String {
    values.sort_by(f64::total_cmp);
    let (low, median, high) = (values[0], values[values.len() / 2], values[values.len() - 1]);
    format!("{median:.decimals$} ({low:.decimals$} to {high:.decimals$})")
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let (threads, core_count) = (arguments.threads, std::thread::available_parallelism()?.get());
    if !(2..=core_count).contains(&threads) {
        return Err(format!("THREADS must be from 2 to the {core_count} available cores").into());
    }
    let layouts = [(1, 1, 1), (1, threads, 1), (1, threads, threads), (threads, 1, 1)];
    let measure_all = |(clusters, threads, shards): (usize, usize, usize)| {
        use_cores(clusters * threads)?;
        let rates = in_parallel(0..clusters, |_| measure(&arguments, threads, shards))?;
        Ok(rates.into_iter().sum())
    };
    let mut rounds = Vec::new();
    for _ in 0..arguments.rounds {
        rounds.push(layouts.map(measure_all).into_iter().collect::<Result<Vec<f64>>>()?);
    }
    println!("| Clusters | Threads in each | Shards | Puts per second | Relative to 1 thread |");
    println!("| --- | --- | --- | --- | --- |");
    for (index, (clusters, threads, shards)) in layouts.into_iter().enumerate() {
        let rate = summarize(rounds.iter().map(|round| round[index]).collect(), 0);
        let ratio = summarize(rounds.iter().map(|round| round[index] / round[0]).collect(), 2);
        println!("| {clusters} | {threads} | {shards} | {rate} | {ratio} |");
    }
    Ok(())
}
