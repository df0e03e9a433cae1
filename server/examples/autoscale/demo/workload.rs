//! Clients that write new keys and read earlier ones, at an adjustable rate.

use super::Result;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use treering_client::{Client, Keyspace, Options};
use treering_random::Random;

/// Each client prefers one coordinator, so several are needed to spread the load.
const CLIENT_COUNT: u64 = 8;
const WORKER_COUNT_MAX: u64 = 64;
/// The number of active workers follows the rate. During a stall, all of them would retry at once.
const REQUESTS_PER_WORKER_S: u64 = 20;
/// The time limit of a request, including the client's retries.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after which a worker notices a new rate.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Shared {
    requests_per_s: AtomicU64,
    request_count: AtomicU64,
    should_stop: AtomicBool,
    failure_count: AtomicU64,
    first_failure: Mutex<Option<String>>,
}

pub(super) struct Workload {
    shared: Arc<Shared>,
    /// Each worker returns its keyspace and the keys of its acknowledged writes.
    workers: JoinSet<(Keyspace, Vec<String>)>,
}

pub(super) struct Totals {
    pub(super) request_count: u64,
    pub(super) failure_count: u64,
    pub(super) first_failure: Option<String>,
    pub(super) write_count: usize,
    pub(super) lost_count: usize,
}

/// Returns the value of `key`, which has about 500 bytes.
fn value_of(key: &str) -> String {
    key.repeat(500 / key.len())
}

async fn is_stored(keyspace: &Keyspace, key: &str) -> Result<bool> {
    Ok(keyspace.get(key.to_owned()).await?.value() == Some(value_of(key).as_bytes()))
}

async fn work(number: u64, keyspace: Keyspace, shared: Arc<Shared>) -> (Keyspace, Vec<String>) {
    let (mut random, mut written) = (Random::scrambled(number), Vec::<String>::new());
    let (mut last_start, mut pause_factor) = (Instant::now(), 1.0);
    while !shared.should_stop.load(Relaxed) {
        let rate = shared.requests_per_s.load(Relaxed);
        let active_count = (rate / REQUESTS_PER_WORKER_S).clamp(CLIENT_COUNT, WORKER_COUNT_MAX);
        if rate == 0 || number >= active_count {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let pause_s = active_count as f64 * pause_factor / rate as f64;
        let (due, now) = (last_start + Duration::from_secs_f64(pause_s), Instant::now());
        sleep_until(due.min(now + POLL_INTERVAL)).await;
        if due > Instant::now() {
            continue;
        }
        // Random pauses keep the workers from sending in lockstep.
        (last_start, pause_factor) = (due.max(now), (500 + random.below(1001)) as f64 / 1000.0);
        let sequence = shared.request_count.fetch_add(1, Relaxed);
        let result: Result<()> = if written.is_empty() || random.one_in(2) {
            let key = format!("key-{sequence}");
            let receipt = keyspace.put(key.clone(), value_of(&key)).await;
            receipt.map(|_| written.push(key)).map_err(Into::into)
        } else {
            let key = random.pick(&written);
            let found = is_stored(&keyspace, key).await;
            found.and_then(|found| found.then_some(()).ok_or(format!("{key} is missing").into()))
        };
        if let Err(error) = result {
            shared.failure_count.fetch_add(1, Relaxed);
            shared.first_failure.lock().get_or_insert(error.to_string());
        }
    }
    (keyspace, written)
}

impl Workload {
    /// Connects the clients. They send nothing until a rate is set.
    pub(super) async fn connect(addresses: &[String]) -> Result<Workload> {
        let (shared, mut workers) = (Arc::new(Shared::default()), JoinSet::new());
        let mut options = Options::default();
        (options.timeout, options.streams) = (TIMEOUT, 1);
        for first in 0..CLIENT_COUNT {
            let client = Client::connect_with(addresses, options.clone()).await?;
            for number in (first..WORKER_COUNT_MAX).step_by(CLIENT_COUNT as usize) {
                // Unsynced writes survive the death of a process, and do not wait for a slow disk.
                let keyspace = client.keyspace("default").unsynced();
                workers.spawn(work(number, keyspace, Arc::clone(&shared)));
            }
        }
        Ok(Workload { shared, workers })
    }

    pub(super) fn set_rate(&self, requests_per_s: u64) {
        self.shared.requests_per_s.store(requests_per_s, Relaxed);
    }

    pub(super) fn request_count(&self) -> u64 {
        self.shared.request_count.load(Relaxed)
    }

    /// Stops the clients, and reads back every acknowledged write.
    pub(super) async fn finish(&mut self) -> Result<Totals> {
        self.shared.should_stop.store(true, Relaxed);
        let workers = std::mem::take(&mut self.workers).join_all().await;
        let lost_counts = workers.iter().map(async |(keyspace, keys)| {
            let mut lost_count = 0;
            for key in keys {
                lost_count += usize::from(!is_stored(keyspace, key).await?);
            }
            Result::Ok(lost_count)
        });
        let lost_count = try_join_all(lost_counts).await?.into_iter().sum();
        Ok(Totals {
            request_count: self.request_count(),
            failure_count: self.shared.failure_count.load(Relaxed),
            first_failure: self.shared.first_failure.lock().take(),
            write_count: workers.iter().map(|(_, keys)| keys.len()).sum(),
            lost_count,
        })
    }
}
