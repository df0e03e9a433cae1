//! Archives the cluster, restores the times that its status shows as restorable, and compares them
//! with a journal of writes.
//!
//! The restores go to a separate node, the *witness*. Only the windows come from the cluster.

use crate::cluster::{Cluster, Engine};
use crate::connection::channel;
use crate::dispatch::Dispatcher;
use crate::keys::PlainKey;
use crate::operator;
use crate::system::{RUN_DIRECTORY, Result, run};
use chrono::{DateTime, SecondsFormat};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use treering_client::proto::{ArchivedKeyspace, Level};
use treering_launcher::Process;
use treering_random::Random;

/// A long run prunes the archive many times.
const KEEP_MS: u64 = 180_000;
/// Older times are not restored, because they could be pruned meanwhile.
const AGE_MAX_MS: u64 = KEEP_MS - 60_000;
/// A clock that is further from the cluster time is not used.
const CLOCK_TOLERANCE_MS: u64 = 500;
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const WITNESS_ADDRESSES: [&str; 2] = ["127.0.0.1:4200", "127.0.0.1:4201"];

/// Returns the file with the key that encrypts the archive.
pub(crate) fn key_path() -> PathBuf {
    Path::new(RUN_DIRECTORY).join("archive.key")
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// The put of a key that is never written again.
struct Write {
    key: PlainKey,
    started_ms: u64,
    acknowledged_ms: Option<u64>,
}

type Journal = Arc<Mutex<Vec<Write>>>;

pub(crate) struct Archive {
    journal: Journal,
    _witness: Process,
}

impl Archive {
    /// Starts the archive, the journal and the witness.
    pub(crate) fn start(cluster: &mut Cluster, random: &mut Random) -> Result<Archive> {
        run("ip link set lo up")?;
        let data = Path::new(RUN_DIRECTORY).join("witness");
        let command = treering_launcher::command(&cluster.program.path);
        let mut command = treering_launcher::serve(command, &data, WITNESS_ADDRESSES);
        let log = File::create(data.with_extension("log"))?;
        command.args(["--threads", "1", "--memory", "64MiB"]).stdout(log.try_clone()?).stderr(log);
        let witness = Process::spawn(command)?;
        let keep_s = KEEP_MS / 1000;
        let start = format!("archive start {RUN_DIRECTORY}/archive --keep {keep_s}s --interval 5s");
        cluster.wait("the archive to start", |cluster| {
            on_witness(cluster, "status")?;
            cluster.command(cluster.contact(), &start).map(drop)
        })?;
        cluster.note("the archive has started");
        let journal = Journal::default();
        for engine in &cluster.engines {
            let (dispatcher, random) = (&cluster.dispatcher, Random::scrambled(random.next_u64()));
            tokio::spawn(write(Arc::clone(&journal), *engine, Arc::clone(dispatcher), random));
        }
        Ok(Archive { journal, _witness: witness })
    }

    /// Restores one time of each keyspace, from the windows that the node on `machine` shows.
    /// Returns the number of acknowledged writes that the restores had to contain.
    pub(crate) fn check(
        &self,
        cluster: &mut Cluster,
        machine: usize,
        random: &mut Random,
    ) -> std::result::Result<usize, String> {
        let archive = cluster.status(machine).ok().and_then(|status| status.archive);
        let mut count = 0;
        for keyspace in archive.unwrap_or_default().keyspaces {
            let is_journaled = cluster.engines.iter().any(|it| it.name() == keyspace.name);
            let point = draw_point(&keyspace, random).filter(|_| is_journaled);
            let Some((at_ms, protected_ms)) = point else { continue };
            let (name, age_ms) = (&keyspace.name, now_ms().saturating_sub(at_ms));
            cluster
                .note(format!("restoring {name} to {age_ms} ms ago, as machine {machine} shows"));
            let found = restore(cluster, name, at_ms)?;
            for write in self.journal.lock().iter().filter(|it| it.key.keyspace == *name) {
                let Write { key, started_ms, acknowledged_ms } = write;
                let is_required =
                    acknowledged_ms.is_some_and(|it| it + CLOCK_TOLERANCE_MS < protected_ms);
                let is_wrong = match found.contains(&key.name) {
                    true => *started_ms > at_ms + CLOCK_TOLERANCE_MS,
                    false => is_required,
                };
                if is_wrong {
                    return Err(format!(
                        "the restore of {name} to {at_ms} is wrong about {}, written from \
                         {started_ms} to {acknowledged_ms:?}; the status is {keyspace:?}",
                        key.name
                    ));
                }
                count += usize::from(is_required);
            }
        }
        Ok(count)
    }
}

/// Returns a restorable time, and the time before which it has all acknowledged writes.
fn draw_point(keyspace: &ArchivedKeyspace, random: &mut Random) -> Option<(u64, u64)> {
    let oldest_ms = now_ms() - AGE_MAX_MS;
    let windows = Vec::from_iter(keyspace.windows.iter().filter(|it| it.last_ms >= oldest_ms));
    let latest = windows.last()?;
    if !keyspace.is_continuous || random.one_in(2) {
        return Some((latest.last_ms, keyspace.protected_ms));
    }
    let window = random.pick(&windows);
    let first_ms = window.first_ms.max(oldest_ms);
    let at_ms = first_ms + random.below(window.last_ms - first_ms + 1);
    Some((at_ms, at_ms))
}

fn on_witness(cluster: &Cluster, arguments: &str) -> std::result::Result<String, String> {
    operator::run(&cluster.program.path, &format!("{arguments} --node {}", WITNESS_ADDRESSES[0]))
}

/// Returns the keys that a keyspace had at `at_ms`.
fn restore(
    cluster: &Cluster,
    keyspace: &str,
    at_ms: u64,
) -> std::result::Result<BTreeSet<String>, String> {
    let time = DateTime::from_timestamp_millis(at_ms as i64).ok_or("the time is out of range")?;
    let (time, key) = (time.to_rfc3339_opts(SecondsFormat::Millis, true), key_path());
    let copy = format!("copy-{}", now_ms());
    let flags = format!("--archive-key {} --at {time} -k {keyspace}", key.display());
    on_witness(cluster, &format!("restore {RUN_DIRECTORY}/archive {flags} --as {copy}"))?;
    let keys = on_witness(cluster, &format!("scan -k {copy} --keys-only"))?;
    on_witness(cluster, &format!("keyspace drop {copy}"))?;
    Ok(keys.split_whitespace().map(str::to_owned).collect())
}

/// Puts new keys through random nodes, until the dispatcher stops.
async fn write(journal: Journal, engine: Engine, dispatcher: Arc<Dispatcher>, mut random: Random) {
    for number in (0..).take_while(|_| !dispatcher.is_stopped()) {
        tokio::time::sleep(WRITE_INTERVAL).await;
        let targets = dispatcher.targets.lock().clone();
        if targets.is_empty() {
            continue;
        }
        let name = format!("journal-{number}");
        let (key, started_ms) = (PlainKey { keyspace: engine.name().to_owned(), name }, now_ms());
        let put = key.put(channel(*random.pick(&targets)), "value", Level::Quorum);
        let result = tokio::time::timeout(WRITE_TIMEOUT, put).await;
        let acknowledged_ms = matches!(result, Ok(Ok(()))).then(now_ms);
        journal.lock().push(Write { key, started_ms, acknowledged_ms });
    }
}
