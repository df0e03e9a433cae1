//! `kv_bench`: drives a running cluster with the workloads of YCSB.
//!
//! With `--rate` the load is open: operations are due at fixed times whatever the server does, and latency counts from the time that an operation was due, so a server that stops for a second shows a second, not one
//! slow operation (Tene's "coordinated omission"). Without it each client does one operation after the other, which shows the highest throughput.

mod keys;
mod target;
mod workload;

use bytes::Bytes;
use clap::{Parser, ValueEnum};
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use keys::{Zipf, scramble};
use serde_json::json;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use target::{Failure, Kind, Target};
use treering_replication::sim::Chance;
use treering_server::client::Level;
use workload::{Operation, Workload};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Records that lie under one key where a workload scans.
const GROUP: u64 = 1000;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LevelName {
    One,
    Quorum,
    All,
    Linearizable,
}

/// Drives a running cluster with the workloads of YCSB.
#[derive(Clone, Debug, Parser)]
#[command(version)]
struct Settings {
    /// What is driven
    #[arg(long, value_enum, default_value = "treering")]
    target: Kind,
    /// Its nodes, comma-separated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:4200")]
    nodes: Vec<String>,
    /// What is done; several one after the other, comma-separated
    #[arg(long, value_enum, value_delimiter = ',', default_value = "a")]
    workload: Vec<Workload>,
    /// Records
    #[arg(long, default_value_t = 100_000)]
    records: u64,
    /// Ask for every record as often as for any other, not by Zipf's law
    #[arg(long)]
    uniform: bool,
    /// Do not write the records first: they are there
    #[arg(long)]
    loaded: bool,
    /// How long each workload runs
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0)]
    seconds: f64,
    /// Operations that are in work at once
    #[arg(long, default_value_t = 64)]
    clients: u64,
    /// Operations a second that are due; without it as many as possible
    #[arg(long, value_name = "PER_SECOND")]
    rate: Option<f64>,
    /// Bytes of a value
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
    /// Keyspace of Treering
    #[arg(long, default_value = "default")]
    keyspace: String,
    /// Consistency level of Treering
    #[arg(long, value_enum, default_value = "quorum")]
    level: LevelName,
    /// Let a write of Treering count before it is on the device
    #[arg(long)]
    unsynced: bool,
    /// Print one JSON document for each workload
    #[arg(long)]
    json: bool,
    /// Where the numbers begin that look drawn by chance
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// What the clients have seen, by kind of operation. They share it: a histogram for each would not stay in the CPU's caches.
type Seen = BTreeMap<&'static str, Histogram<u64>>;

struct Run {
    settings: Settings,
    targets: Vec<Target>,
    /// `None` if no record is more popular than the others.
    zipf: Option<Zipf>,
    workload: Workload,
    /// Records that are there.
    count: AtomicU64,
    next: AtomicU64,
    began: Instant,
    ends: Instant,
    progress: ProgressBar,
    seen: Mutex<Seen>,
}

fn main() -> ExitCode {
    let settings = Settings::parse();
    // On one thread what many clients send at once leaves in one piece; where threads share the work each goes by itself, for ten times the cost.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let done = runtime.map_err(Failure::from).and_then(|runtime| runtime.block_on(run(settings)));
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kv_bench: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(settings: Settings) -> Result<(), Failure> {
    if settings.records == 0 || settings.clients == 0 {
        return Err("--records and --clients: 1 or more are possible".into());
    }
    if settings.rate.is_some_and(|rate| !rate.is_finite() || rate <= 0.0) {
        return Err("--rate: more than 0 operations a second are possible".into());
    }
    let level = match settings.level {
        LevelName::One => Level::One,
        LevelName::Quorum => Level::Quorum,
        LevelName::All => Level::All,
        LevelName::Linearizable => Level::Linearizable,
    };
    let (nodes, keyspace) = (&settings.nodes, &settings.keyspace);
    let targets =
        Target::connect(settings.target, nodes, keyspace, level, !settings.unsynced).await?;
    if !settings.loaded {
        load(&settings, &targets).await?;
    }
    let zipf = (!settings.uniform).then(|| Zipf::new(settings.records));
    let mut count = settings.records;
    for workload in settings.workload.clone() {
        let began = Instant::now();
        let run = Arc::new(Run {
            settings: settings.clone(),
            targets: targets.clone(),
            zipf: zipf.clone(),
            workload,
            count: AtomicU64::new(count),
            next: AtomicU64::new(0),
            began,
            seen: Mutex::default(),
            ends: began + Duration::from_secs_f64(settings.seconds),
            progress: bar(
                &settings,
                (settings.seconds * 1000.0) as u64,
                "{prefix} {wide_bar} {eta} left",
            ),
        });
        run.progress.set_prefix(format!("{workload:?}"));
        let clients: Vec<_> = (0..settings.clients)
            .map(|client| tokio::spawn(Arc::clone(&run).work(client)))
            .collect();
        for client in clients {
            client.await??;
        }
        run.progress.finish_and_clear();
        report(&run, &run.seen());
        count = run.count.load(Ordering::Relaxed);
    }
    Ok(())
}

fn bar(settings: &Settings, length: u64, template: &str) -> ProgressBar {
    let bar = ProgressBar::new(length);
    if settings.json {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    bar.with_style(ProgressStyle::with_template(template).expect("the template is right"))
}

fn key(workload: Option<Workload>, record: u64) -> Bytes {
    match workload {
        // Where records are scanned they are sorted by number.
        Some(Workload::E) => Bytes::from(format!("user{record:016}")),
        _ => Bytes::from(format!("user{:016x}", scramble(record))),
    }
}

fn value(settings: &Settings, chance: &mut Chance) -> Bytes {
    // No compression of the server is to help.
    let words = (0..settings.value_bytes.div_ceil(8)).map(|_| chance.next_u64().to_le_bytes());
    let mut value = words.collect::<Vec<_>>().into_flattened();
    value.truncate(settings.value_bytes);
    value.into()
}

async fn load(settings: &Settings, targets: &[Target]) -> Result<(), Failure> {
    let progress = bar(
        settings,
        settings.records,
        "loading {wide_bar} {human_pos} of {human_len}, {eta} left",
    );
    let next = Arc::new(AtomicU64::new(0));
    let is_sorted = settings.workload.contains(&Workload::E);
    let clients: Vec<_> = (0..settings.clients)
        .map(|client| {
            let (settings, next, progress) =
                (settings.clone(), Arc::clone(&next), progress.clone());
            let target = targets[client as usize % targets.len()].clone();
            tokio::spawn(async move {
                let mut chance = Chance::new(settings.seed ^ client << 32);
                loop {
                    let record = next.fetch_add(1, Ordering::Relaxed);
                    if record >= settings.records {
                        return Ok::<(), Failure>(());
                    }
                    let value = value(&settings, &mut chance);
                    if is_sorted {
                        target
                            .insert_sorted(
                                record / GROUP,
                                key(Some(Workload::E), record),
                                value.clone(),
                            )
                            .await?;
                    }
                    target.write(key(None, record), value).await?;
                    progress.inc(1);
                }
            })
        })
        .collect();
    for client in clients {
        client.await??;
    }
    progress.finish_and_clear();
    Ok(())
}

impl Run {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().expect("nobody panics while he records")
    }

    /// One client: takes the next operation, waits until it is due, does it.
    async fn work(self: Arc<Run>, client: u64) -> Result<(), Failure> {
        let target = &self.targets[client as usize % self.targets.len()];
        let mut chance = Chance::new(self.settings.seed.wrapping_mul(31).wrapping_add(client));
        loop {
            let due = match self.settings.rate {
                None => Instant::now(),
                Some(rate) => {
                    let number = self.next.fetch_add(1, Ordering::Relaxed);
                    let due = self.began + Duration::from_secs_f64(number as f64 / rate);
                    tokio::time::sleep_until(due.into()).await;
                    due
                }
            };
            if due >= self.ends {
                return Ok(());
            }
            let count = self.count.load(Ordering::Relaxed);
            let operation = self.workload.next(self.zipf.as_ref(), count, &mut chance);
            self.carry_out(target, operation, &mut chance).await?;
            let took = due.elapsed().as_micros() as u64;
            let mut seen = self.seen();
            let histogram = match seen.entry(operation.name()) {
                std::collections::btree_map::Entry::Occupied(known) => known.into_mut(),
                std::collections::btree_map::Entry::Vacant(new) => new.insert(Histogram::new(3)?),
            };
            histogram.record(took.max(1))?;
            if client == 0 {
                self.progress.set_position(self.began.elapsed().as_millis() as u64);
            }
        }
    }

    async fn carry_out(
        &self,
        target: &Target,
        operation: Operation,
        chance: &mut Chance,
    ) -> Result<(), Failure> {
        let key = |record| key(Some(self.workload), record);
        let must_be_there = |is_there: bool, record: u64| match is_there {
            true => Ok(()),
            false => Err(Failure::from(format!(
                "record {record} is not there: leave out --loaded, or load as many records as before"
            ))),
        };
        match operation {
            Operation::Read(record) => must_be_there(target.read(key(record)).await?, record),
            Operation::Update(record) => {
                target.write(key(record), value(&self.settings, chance)).await
            }
            Operation::Modify(record) => {
                must_be_there(target.read(key(record)).await?, record)?;
                target.write(key(record), value(&self.settings, chance)).await
            }
            Operation::Scan(record, count) => target.scan(record / GROUP, key(record), count).await,
            Operation::Insert => {
                let value = value(&self.settings, chance);
                // Whoever reads the latest must find it, so it counts once it is there; two clients at once write the same one.
                let record = self.count.load(Ordering::Relaxed);
                match self.workload {
                    Workload::E => target.insert_sorted(record / GROUP, key(record), value).await?,
                    _ => target.write(key(record), value).await?,
                }
                self.count.fetch_max(record + 1, Ordering::Relaxed);
                Ok(())
            }
        }
    }
}

fn report(run: &Run, seen: &Seen) {
    let seconds = run.began.elapsed().as_secs_f64();
    let total: u64 = seen.values().map(|histogram| histogram.len()).sum();
    let figures =
        |it: &Histogram<u64>| [50.0, 99.0, 99.9].map(|share| it.value_at_percentile(share));
    if run.settings.json {
        let operations: serde_json::Map<String, serde_json::Value> = seen
            .iter()
            .map(|(name, histogram)| {
                let [p50, p99, p999] = figures(histogram);
                let max = histogram.max();
                ((*name).to_owned(), json!({"count": histogram.len(), "p50_us": p50, "p99_us": p99, "p99.9_us": p999, "max_us": max}))
            })
            .collect();
        let (target, workload) =
            (format!("{:?}", run.settings.target), format!("{:?}", run.workload));
        println!(
            "{}",
            json!({"target": target, "workload": workload, "seconds": seconds, "per_second": total as f64 / seconds, "clients": run.settings.clients, "rate": run.settings.rate, "operations": operations})
        );
        return;
    }
    println!("workload {:?}: {:.0} operations a second", run.workload, total as f64 / seconds);
    println!(
        "  {:<18} {:>10} {:>9} {:>9} {:>9} {:>9}",
        "latency in us", "count", "p50", "p99", "p99.9", "max"
    );
    for (name, histogram) in seen {
        let [p50, p99, p999] = figures(histogram);
        println!(
            "  {name:<18} {:>10} {p50:>9} {p99:>9} {p999:>9} {:>9}",
            histogram.len(),
            histogram.max()
        );
    }
}
