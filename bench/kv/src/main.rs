//! `kv_bench` runs the YCSB workloads against a running Treering, etcd or Redis deployment.
//!
//! With `--rate` the load is open-loop. Operations are scheduled at fixed times regardless of the
//! server's progress, and latency is measured from the scheduled time. A server stall therefore
//! counts against every operation that it delays, which avoids coordinated omission (Tene).
//!
//! Without `--rate` the load is closed-loop. Each client starts an operation as soon as its
//! previous one completes, which measures peak throughput.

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
use target::{BoxError, Target, TargetKind};
use treering_client::Level;
use treering_random::Random;
use workload::{Operation, Workload};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of records per partition key in the scan workload (E).
const RECORDS_PER_PARTITION: u64 = 1000;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LevelName {
    One,
    Quorum,
    All,
    Linearizable,
}

/// Runs the YCSB workloads against a running cluster.
#[derive(Clone, Debug, Parser)]
#[command(version)]
struct Settings {
    /// System to benchmark
    #[arg(long, value_enum, default_value = "treering")]
    target: TargetKind,
    /// Node addresses, comma-separated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:4200")]
    nodes: Vec<String>,
    /// Workloads to run in order, comma-separated
    #[arg(long, value_enum, value_delimiter = ',', default_value = "a")]
    workload: Vec<Workload>,
    /// Number of records
    #[arg(long, default_value_t = 100_000)]
    records: u64,
    /// Select records uniformly instead of from a Zipfian distribution
    #[arg(long)]
    uniform: bool,
    /// Skip the load phase because the records already exist
    #[arg(long)]
    loaded: bool,
    /// Duration of each workload
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0)]
    seconds: f64,
    /// Number of concurrent clients, each with one operation in flight
    #[arg(long, default_value_t = 64)]
    clients: u64,
    /// Target rate in operations per second (open loop); unlimited if omitted
    #[arg(long, value_name = "PER_SECOND")]
    rate: Option<f64>,
    /// Value size in bytes
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
    /// Treering keyspace to use
    #[arg(long, default_value = "default")]
    keyspace: String,
    /// Consistency level, for --target treering
    #[arg(long, value_enum, default_value = "quorum")]
    level: LevelName,
    /// Acknowledge writes without syncing them to disk, for --target treering
    #[arg(long)]
    unsynced: bool,
    /// Print one JSON document per workload
    #[arg(long)]
    json: bool,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Latency histograms in microseconds, by operation name. All clients share them, because
/// per-client histograms would not fit in the CPU caches.
type Histograms = BTreeMap<&'static str, Histogram<u64>>;

struct Run {
    settings: Settings,
    targets: Vec<Target>,
    /// The key distribution, or `None` for uniform.
    zipf: Option<Zipf>,
    workload: Workload,
    /// Number of records that exist. Inserts increase it.
    record_count: AtomicU64,
    next_operation: AtomicU64,
    start: Instant,
    deadline: Instant,
    progress: ProgressBar,
    histograms: Mutex<Histograms>,
}

fn main() -> ExitCode {
    let settings = Settings::parse();
    // On a single thread, concurrent requests are sent as one batch. With several threads each
    // request is sent separately, at about 10 times the cost.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result =
        runtime.map_err(BoxError::from).and_then(|runtime| runtime.block_on(run(settings)));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kv_bench: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(settings: Settings) -> Result<(), BoxError> {
    if settings.records == 0 || settings.clients == 0 {
        return Err("--records and --clients must be at least 1".into());
    }
    if settings.rate.is_some_and(|rate| !rate.is_finite() || rate <= 0.0) {
        return Err("--rate must be a finite number greater than 0".into());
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
    let mut record_count = settings.records;
    for workload in settings.workload.clone() {
        let start = Instant::now();
        let run = Arc::new(Run {
            settings: settings.clone(),
            targets: targets.clone(),
            zipf: zipf.clone(),
            workload,
            record_count: AtomicU64::new(record_count),
            next_operation: AtomicU64::new(0),
            start,
            histograms: Mutex::default(),
            deadline: start + Duration::from_secs_f64(settings.seconds),
            progress: progress_bar(
                &settings,
                (settings.seconds * 1000.0) as u64,
                "{prefix} {wide_bar} {eta} left",
            ),
        });
        run.progress.set_prefix(format!("{workload:?}"));
        let clients: Vec<_> = (0..settings.clients)
            .map(|client| tokio::spawn(Arc::clone(&run).run_client(client)))
            .collect();
        for client in clients {
            client.await??;
        }
        run.progress.finish_and_clear();
        print_report(&run, &run.histograms());
        record_count = run.record_count.load(Ordering::Relaxed);
    }
    Ok(())
}

fn progress_bar(settings: &Settings, length: u64, template: &str) -> ProgressBar {
    let progress_bar = ProgressBar::new(length);
    if settings.json {
        progress_bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    progress_bar.with_style(
        ProgressStyle::with_template(template).expect("the progress bar template is valid"),
    )
}

fn key(workload: Option<Workload>, record: u64) -> Bytes {
    match workload {
        // The scan workload needs keys that sort by record number.
        Some(Workload::E) => Bytes::from(format!("user{record:016}")),
        _ => Bytes::from(format!("user{:016x}", scramble(record))),
    }
}

fn value(settings: &Settings, rng: &mut Random) -> Bytes {
    // Values are random so that server-side compression has no effect.
    let words = (0..settings.value_bytes.div_ceil(8)).map(|_| rng.next_u64().to_le_bytes());
    let mut value = words.collect::<Vec<_>>().into_flattened();
    value.truncate(settings.value_bytes);
    value.into()
}

async fn load(settings: &Settings, targets: &[Target]) -> Result<(), BoxError> {
    let progress = progress_bar(
        settings,
        settings.records,
        "loading {wide_bar} {human_pos} of {human_len}, {eta} left",
    );
    let next_record = Arc::new(AtomicU64::new(0));
    let needs_sorted_keys = settings.workload.contains(&Workload::E);
    let clients: Vec<_> = (0..settings.clients)
        .map(|client| {
            let (settings, next_record, progress) =
                (settings.clone(), Arc::clone(&next_record), progress.clone());
            let target = targets[client as usize % targets.len()].clone();
            tokio::spawn(async move {
                let mut rng = Random::new(settings.seed ^ client << 32);
                loop {
                    let record = next_record.fetch_add(1, Ordering::Relaxed);
                    if record >= settings.records {
                        return Ok::<(), BoxError>(());
                    }
                    let value = value(&settings, &mut rng);
                    if needs_sorted_keys {
                        target
                            .insert_sorted(
                                record / RECORDS_PER_PARTITION,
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
    fn histograms(&self) -> MutexGuard<'_, Histograms> {
        self.histograms.lock().expect("no client panics while holding the histogram lock")
    }

    /// Runs one client until the workload ends. With `--rate`, the client claims the next scheduled
    /// operation and waits for its start time.
    async fn run_client(self: Arc<Run>, client: u64) -> Result<(), BoxError> {
        let target = &self.targets[client as usize % self.targets.len()];
        let mut rng = Random::new(self.settings.seed.wrapping_mul(31).wrapping_add(client));
        loop {
            let scheduled_at = match self.settings.rate {
                None => Instant::now(),
                Some(rate) => {
                    let operation_number = self.next_operation.fetch_add(1, Ordering::Relaxed);
                    let scheduled_at =
                        self.start + Duration::from_secs_f64(operation_number as f64 / rate);
                    tokio::time::sleep_until(scheduled_at.into()).await;
                    scheduled_at
                }
            };
            if scheduled_at >= self.deadline {
                return Ok(());
            }
            let record_count = self.record_count.load(Ordering::Relaxed);
            let operation =
                self.workload.random_operation(self.zipf.as_ref(), record_count, &mut rng);
            self.execute(target, operation, &mut rng).await?;
            let latency_us = scheduled_at.elapsed().as_micros() as u64;
            let mut histograms = self.histograms();
            let histogram = match histograms.entry(operation.name()) {
                std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
                std::collections::btree_map::Entry::Vacant(entry) => {
                    entry.insert(Histogram::new(3)?)
                }
            };
            histogram.record(latency_us.max(1))?;
            if client == 0 {
                self.progress.set_position(self.start.elapsed().as_millis() as u64);
            }
        }
    }

    async fn execute(
        &self,
        target: &Target,
        operation: Operation,
        rng: &mut Random,
    ) -> Result<(), BoxError> {
        let key = |record| key(Some(self.workload), record);
        let require_found = |is_found: bool, record: u64| match is_found {
            true => Ok(()),
            false => Err(BoxError::from(format!(
                "record {record} was not found; omit --loaded, or pass the --records value that \
                 was used for loading"
            ))),
        };
        match operation {
            Operation::Read(record) => require_found(target.read(key(record)).await?, record),
            Operation::Update(record) => {
                target.write(key(record), value(&self.settings, rng)).await
            }
            Operation::ReadModifyWrite(record) => {
                require_found(target.read(key(record)).await?, record)?;
                target.write(key(record), value(&self.settings, rng)).await
            }
            Operation::Scan(record, count) => {
                target.scan(record / RECORDS_PER_PARTITION, key(record), count).await
            }
            Operation::Insert => {
                let value = value(&self.settings, rng);
                // Readers of the latest record must find it, so the count is raised only after the
                // write completes. Concurrent inserts may therefore write the same record.
                let record = self.record_count.load(Ordering::Relaxed);
                match self.workload {
                    Workload::E => {
                        target
                            .insert_sorted(record / RECORDS_PER_PARTITION, key(record), value)
                            .await?
                    }
                    _ => target.write(key(record), value).await?,
                }
                self.record_count.fetch_max(record + 1, Ordering::Relaxed);
                Ok(())
            }
        }
    }
}

fn print_report(run: &Run, histograms: &Histograms) {
    let seconds = run.start.elapsed().as_secs_f64();
    let total: u64 = histograms.values().map(|histogram| histogram.len()).sum();
    let percentiles = |histogram: &Histogram<u64>| {
        [50.0, 99.0, 99.9].map(|percent| histogram.value_at_percentile(percent))
    };
    if run.settings.json {
        let operations: serde_json::Map<String, serde_json::Value> = histograms
            .iter()
            .map(|(name, histogram)| {
                let [p50, p99, p999] = percentiles(histogram);
                let summary = json!({
                    "count": histogram.len(),
                    "p50_us": p50,
                    "p99_us": p99,
                    "p99.9_us": p999,
                    "max_us": histogram.max(),
                });
                ((*name).to_owned(), summary)
            })
            .collect();
        let (target, workload) =
            (format!("{:?}", run.settings.target), format!("{:?}", run.workload));
        let document = json!({
            "target": target,
            "workload": workload,
            "seconds": seconds,
            "per_second": total as f64 / seconds,
            "clients": run.settings.clients,
            "rate": run.settings.rate,
            "operations": operations,
        });
        println!("{document}");
        return;
    }
    println!("workload {:?}: {:.0} operations per second", run.workload, total as f64 / seconds);
    println!(
        "  {:<18} {:>10} {:>9} {:>9} {:>9} {:>9}",
        "latency (us)", "count", "p50", "p99", "p99.9", "max"
    );
    for (name, histogram) in histograms {
        let [p50, p99, p999] = percentiles(histogram);
        println!(
            "  {name:<18} {:>10} {p50:>9} {p99:>9} {p999:>9} {:>9}",
            histogram.len(),
            histogram.max()
        );
    }
}
