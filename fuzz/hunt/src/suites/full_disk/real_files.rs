//! The cases on a small ext4 image. A child process writes from several threads until it is killed,
//! usually after the database has filled up. The parent then checks the contents against the
//! [`Ledger`], and deletes its way back to accepting writes.

use super::{CRASH_WHILE_FULL, FILL_COUNT, FULL, KILL};
use crate::runner::{CaseStatus, Counters, Random, TestFailure};
use crate::workload::{
    Child, ChildExit, Ext4Image, KEYSPACE_NAMES, KeyId, Ledger, LedgerLayout, external_temp_dir,
    in_private_mounts, write_until_failure,
};
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;
use treering_lsm::{Clock, Db, Error, KeyspaceOptions, Options, SystemClock};

/// The task name that selects this suite's child process.
pub(in crate::suites) const TASK: &str = "full-disk";

const IMAGE_BYTES: u64 = 16 << 20;
/// The limit for the child to fill the image, and for writes to resume.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The child's stages, which it publishes in the ledger's state word.
const STARTED: u64 = 0;
const WRITING: u64 = 1;
const REJECTED: u64 = 2;

/// Returns a layout whose keys would take several times the image.
fn layout(seed: u64) -> LedgerLayout {
    let (threads, value_bytes) = (2, *Random::scrambled(seed).pick(&[600, 2_000, 10_000]));
    LedgerLayout { threads, keys: (2 * IMAGE_BYTES / value_bytes) as usize, value_bytes }
}

fn open_ledger(directory: &Path, seed: u64) -> Result<Ledger, TestFailure> {
    Ledger::open(&directory.join("ledger"), layout(seed))
        .map_err(|error| format!("cannot open the ledger: {error}"))
}

fn open(directory: &Path) -> Result<Db, TestFailure> {
    let db = Db::open(directory.join("mount/db"), Options::default()).and_then(|db| {
        db.open_or_create_keyspace(KEYSPACE_NAMES[1], KeyspaceOptions::default()).map(|_| db)
    });
    db.map_err(|error| format!("open failed: {error}"))
}

pub(super) fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let directory = external_temp_dir().map_err(|error| error.to_string())?;
    let mount_point = tempfile::Builder::new().prefix("mount").rand_bytes(0).tempdir_in(&directory);
    let mount_point = mount_point.map_err(|error| error.to_string())?;
    let result = in_private_mounts(|| {
        let Ok(_image) = Ext4Image::create(IMAGE_BYTES, mount_point.path()) else {
            return Ok(CaseStatus::Unsupported);
        };
        let mut random = Random::scrambled(!seed);
        for cycle in 0..FILL_COUNT {
            run_cycle(directory.path(), seed, &mut random, counters)
                .map_err(|failure| format!("ext4, cycle {cycle}: {failure}"))?;
        }
        Ok(CaseStatus::Passed)
    });
    result.unwrap_or(Ok(CaseStatus::Unsupported))
}

fn run_cycle(
    directory: &Path,
    seed: u64,
    random: &mut Random,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let (ledger, clock) = (open_ledger(directory, seed)?, SystemClock::new());
    ledger.state().store(STARTED, Ordering::Release);
    let arguments =
        [directory.display().to_string(), seed.to_string(), random.next_u64().to_string()];
    let mut child = Child::start(TASK, arguments).map_err(|error| error.to_string())?;
    let awaited_stage = if random.one_in(4) { WRITING } else { REJECTED };
    while ledger.state().load(Ordering::Acquire) < awaited_stage && !child.has_exited() {
        if clock.now() > TIMEOUT {
            return Err("the child neither fills the volume nor fails".to_owned());
        }
        clock.sleep(POLL_INTERVAL);
    }
    clock.sleep(Duration::from_millis(random.below(50)));
    child.kill(/* device_failed */ false)?;
    counters.record_fault(KILL, 1);
    counters.record("real_kills", 1);

    let db = open(directory)?;
    ledger.verify(&db)?;
    if ledger.state().load(Ordering::Acquire) == REJECTED {
        counters.record_fault(FULL, 1);
        counters.record(CRASH_WHILE_FULL, 1);
        delete_half(&db, &ledger, /* uses_ranges */ random.one_in(2))
            .map_err(|error| format!("a delete failed: {error}\n{}", db.stats()))?;
        await_writes(&db).map_err(|error| format!("writes fail: {error}\n{}", db.stats()))?;
        counters.record_checked(1);
    }
    db.close().map_err(|error| format!("close failed: {error}"))
}

/// Deletes the lower half of each thread's keys with a range delete, or else every second key.
fn delete_half(db: &Db, ledger: &Ledger, uses_ranges: bool) -> Result<(), Error> {
    let layout = ledger.layout();
    for (number, name) in KEYSPACE_NAMES.into_iter().enumerate() {
        let keyspace = db.keyspace(name)?;
        for thread in 0..layout.threads {
            let key_ids = (0..layout.keys).map(|key| KeyId { thread, keyspace: number, key });
            let versions = key_ids.map(|key_id| (key_id, ledger.versions(key_id).committed + 1));
            let mut deletes: Vec<_> = versions.filter(|(_, version)| version % 2 == 0).collect();
            match uses_ranges {
                true => deletes.truncate(deletes.len() / 2),
                false => deletes = deletes.into_iter().step_by(2).collect(),
            }
            let keys: Vec<_> =
                deletes.iter().map(|(key_id, _)| LedgerLayout::key(*key_id)).collect();
            ledger.issue(thread, &deletes);
            match &keys[..] {
                [first, .., last] if uses_ranges => {
                    keyspace.delete_range(&first[..]..=&last[..])?
                }
                _ => keys.iter().try_for_each(|key| keyspace.delete(key))?,
            }
            ledger.acknowledge(thread, &deletes);
        }
    }
    Ok(())
}

/// Retries a write until the database accepts it, without any other call.
fn await_writes(db: &Db) -> Result<(), Error> {
    let clock = SystemClock::new();
    loop {
        match db.put(b"probe", &[0; 100_000]) {
            Ok(()) => return db.delete(b"probe"),
            Err(Error::NoSpace { .. }) if clock.now() < TIMEOUT => clock.sleep(POLL_INTERVAL),
            Err(error) => return Err(error),
        }
    }
}

/// Runs the child. The arguments are the directory, the case's seed and the seed of the writes.
pub(in crate::suites) fn child(arguments: &[String]) -> ExitCode {
    let failure = match arguments {
        [directory, seed, write_seed] => match (seed.parse(), write_seed.parse()) {
            (Ok(seed), Ok(write_seed)) => {
                write_until_killed(Path::new(directory), seed, write_seed)
            }
            _ => Err(format!("invalid seeds: {arguments:?}")),
        },
        _ => Err(format!("invalid child arguments: {arguments:?}")),
    };
    ExitCode::from(ChildExit::TestFailure(failure.err().unwrap_or_default()).report())
}

fn write_until_killed(directory: &Path, seed: u64, write_seed: u64) -> Result<(), TestFailure> {
    let (ledger, db) = (&open_ledger(directory, seed)?, &open(directory)?);
    ledger.state().store(WRITING, Ordering::Release);
    std::thread::scope(|scope| {
        for thread in 0..ledger.layout().threads {
            scope.spawn(move || {
                let random = Random::scrambled(write_seed ^ thread as u64);
                let exit = write_until_failure(db, ledger, thread, random, || {
                    ledger.state().store(REJECTED, Ordering::Release);
                    true
                });
                std::process::exit(exit.report().into())
            });
        }
    });
    Ok(())
}
