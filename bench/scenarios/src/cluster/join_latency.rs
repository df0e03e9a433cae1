//! Measures how a join affects latency: p99 while a fourth node joins three, against p99 before.
//!
//! Each run starts a new cluster, loads it, and measures the peak rate of 50% reads and 50% updates
//! at `QUORUM`. It then offers half of that rate in an open loop, and times each operation from its
//! scheduled start. The join lasts from the start of the new process until no tablet is moving.

use crate::Result;
use crate::process::ServerProcess;
use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use treering_random::Random;
use treering_server::base::wire::v1::StatusRequest;
use treering_server::base::wire::v1::admin_client::AdminClient;
use treering_server::client::{Client, Keyspace};

/// The operations in flight while the peak is measured, and their limit in the open loop.
const PEAK_CLIENT_COUNT: u64 = 64;
const OPEN_CLIENT_COUNT: u64 = 512;
const PEAK_TIME: Duration = Duration::from_secs(4);
const WARM_UP_TIME: Duration = Duration::from_secs(3);
/// How long the load continues after the join for `--timeline`, or to work off a backlog.
const TAIL_TIME: Duration = Duration::from_secs(12);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The `treering` program to measure
    program: PathBuf,
    /// Number of runs
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
    /// Number of records
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    records: u64,
    /// Size of a value
    #[arg(long, default_value_t = 1000)]
    value_bytes: usize,
    /// The offered load, in percent of the peak
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    load_percent: u32,
    /// Seconds to measure before the join. They should span a compaction, as the join does
    #[arg(long, default_value_t = 45)]
    quiet_s: u64,
    /// Acknowledge writes without syncing them to disk
    #[arg(long)]
    unsynced: bool,
    /// Also print p50 and p99 for each second, until 12 s after the join
    #[arg(long)]
    timeline: bool,
    /// Further flags for every node, such as `-- --move-bandwidth 0`
    #[arg(last = true)]
    node_flags: Vec<String>,
}

/// Starts a node, and waits until it has received its tablets.
async fn join(arguments: &Arguments, seed: Option<&ServerProcess>) -> Result<ServerProcess> {
    let node =
        ServerProcess::start(&arguments.program, "512MiB", seed, &arguments.node_flags).await?;
    let mut admin = AdminClient::connect(format!("http://{}", node.client_address)).await?;
    let request =
        StatusRequest { at_rest: true, is_local: true, knows_splits: true, ..Default::default() };
    admin.status(request).await?;
    Ok(node)
}

struct Workload<'a> {
    arguments: &'a Arguments,
    keyspace: Keyspace,
    random: RefCell<Random>,
    /// Values are slices of these random bytes, so that compression has no effect.
    noise: Bytes,
}

impl Workload<'_> {
    async fn put(&self, record: u64) -> Result<()> {
        let value_bytes = self.arguments.value_bytes;
        let start = self.random.borrow_mut().below((self.noise.len() - value_bytes) as u64);
        let value = self.noise.slice(start as usize..start as usize + value_bytes);
        self.keyspace.put(format!("user{record}"), value).await?;
        Ok(())
    }

    async fn run_one(&self) -> Result<()> {
        let choice = self.random.borrow_mut().below(2 * self.arguments.records);
        if choice.is_multiple_of(2) {
            return self.put(choice / 2).await;
        }
        let entry = self.keyspace.get(format!("user{}", choice / 2)).await?;
        entry.value().map(drop).ok_or_else(|| "a record is missing".into())
    }

    async fn load(&self) -> Result<()> {
        let clients = (0..OPEN_CLIENT_COUNT).map(async |first| -> Result<()> {
            for record in (first..self.arguments.records).step_by(OPEN_CLIENT_COUNT as usize) {
                self.put(record).await?;
            }
            Ok(())
        });
        try_join_all(clients).await.map(drop)
    }

    /// Returns the operations per second of a closed loop.
    async fn measure_peak(&self) -> Result<f64> {
        let (start, count) = (Instant::now(), Cell::new(0u32));
        let clients = (0..PEAK_CLIENT_COUNT).map(async |_| -> Result<()> {
            while start.elapsed() < PEAK_TIME {
                self.run_one().await?;
                count.set(count.get() + 1);
            }
            Ok(())
        });
        try_join_all(clients).await?;
        Ok(f64::from(count.get()) / start.elapsed().as_secs_f64())
    }

    /// Offers `per_s` operations per second until `end` is set. Returns the scheduled start and the
    /// latency of each.
    async fn offer(
        &self,
        per_s: f64,
        end: &Cell<Option<Instant>>,
    ) -> Result<Vec<(Instant, Duration)>> {
        let (start, next_number) = (Instant::now(), Cell::new(0.0));
        let clients = (0..OPEN_CLIENT_COUNT).map(async |_| -> Result<_> {
            let mut samples = Vec::new();
            loop {
                let number = next_number.replace(next_number.get() + 1.0);
                let scheduled = start + Duration::from_secs_f64(number / per_s);
                // Above the peak rate, the backlog is abandoned.
                if end.get().is_some_and(|end| scheduled > end || end.elapsed() > TAIL_TIME) {
                    return Ok(samples);
                }
                sleep_until(scheduled).await;
                self.run_one().await?;
                samples.push((scheduled, scheduled.elapsed()));
            }
        });
        Ok(try_join_all(clients).await?.concat())
    }
}

/// The results of one run, in the order of [`COLUMNS`].
type Row = [f64; 8];
const COLUMNS: [&str; 8] =
    ["peak/s", "offered/s", "join s", "quiet p50", "join p50", "quiet p99", "join p99", "ratio"];

async fn measure(arguments: &Arguments, seed: u64) -> Result<Row> {
    let first = join(arguments, None).await?;
    let _second = join(arguments, Some(&first)).await?;
    let _third = join(arguments, Some(&first)).await?;
    let keyspace = Client::connect([&first.client_address]).await?.keyspace("default");
    let keyspace = if arguments.unsynced { keyspace.unsynced() } else { keyspace };
    let mut random = Random::new(seed);
    let noise = (0..arguments.value_bytes + (16 << 20)).map(|_| random.next_u64() as u8).collect();
    let workload = Workload { arguments, keyspace, random: RefCell::new(random), noise };
    workload.load().await?;
    sleep(WARM_UP_TIME).await;
    let peak_per_s = workload.measure_peak().await?;
    let offered_per_s = peak_per_s * f64::from(arguments.load_percent) / 100.0;

    let (quiet_start, end) = (Instant::now() + WARM_UP_TIME, Cell::new(None));
    let join_start = quiet_start + Duration::from_secs(arguments.quiet_s);
    let joining = async {
        sleep_until(join_start).await;
        let fourth = join(arguments, Some(&first)).await?;
        end.set(Some(Instant::now() + if arguments.timeline { TAIL_TIME } else { Duration::ZERO }));
        Ok((fourth, Instant::now()))
    };
    let (samples, (_fourth, join_end)) =
        try_join(workload.offer(offered_per_s, &end), joining).await?;
    let percentiles_ms = |phase: std::ops::Range<Instant>| {
        let in_phase = samples.iter().filter(|(scheduled, _)| phase.contains(scheduled));
        let mut latencies: Vec<f64> = in_phase.map(|(_, it)| it.as_secs_f64() * 1e3).collect();
        latencies.sort_by(f64::total_cmp);
        [50, 99].map(|it| latencies.get(latencies.len() * it / 100).copied().unwrap_or(f64::NAN))
    };
    if arguments.timeline {
        let starts = (0..).map(|second| quiet_start + Duration::from_secs(second));
        for start in starts.take_while(|start| *start < join_end + TAIL_TIME) {
            let [p50, p99] = percentiles_ms(start..start + Duration::from_secs(1));
            let phase = if (join_start..join_end).contains(&start) { "join" } else { "quiet" };
            println!("  {phase:<5} p50 {p50:>8.2}  p99 {p99:>8.2}");
        }
    }
    let [quiet, join] = [quiet_start..join_start, join_start..join_end].map(percentiles_ms);
    let (join_s, ratio) = ((join_end - join_start).as_secs_f64(), join[1] / quiet[1]);
    Ok([peak_per_s, offered_per_s, join_s, quiet[0], join[0], quiet[1], join[1], ratio])
}

fn print_row(label: &str, cells: [String; 8]) {
    println!("{label:<7}{}", cells.map(|cell| format!("{cell:>11}")).concat());
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    println!("latencies in ms; ratio is join p99 / quiet p99");
    print_row("run", COLUMNS.map(str::to_owned));
    let format = |row: Row| row.map(|it| format!("{it:.*}", if it < 1000.0 { 2 } else { 0 }));
    let mut rows = Vec::new();
    for number in 1..=arguments.runs {
        let row = measure(arguments, number).await?;
        print_row(&number.to_string(), format(row));
        rows.push(row);
    }
    let medians = std::array::from_fn(|column| {
        rows.sort_by(|one, other| one[column].total_cmp(&other[column]));
        rows[rows.len() / 2][column]
    });
    print_row("median", format(medians));
    Ok(())
}
