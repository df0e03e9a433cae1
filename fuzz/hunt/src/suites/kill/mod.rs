//! Suite 4: sends SIGKILL at random times to a multi-threaded process that writes to real files.
//!
//! Each case puts one database through several crash cycles. The expected state is kept in a
//! ledger, a memory-mapped file outside the database. In each cycle, a child process opens the
//! database, verifies all of it against the ledger, and writes from several threads. The kill can
//! arrive in any of these stages. After the last cycle the parent opens the database and checks its
//! contents, verifies the tables, and checks that the directory has no orphaned files.

#![allow(clippy::disallowed_methods, reason = "this suite uses real files")]

mod child;

pub(super) use child::{run as child, write_until_killed};

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure};
use crate::workload::{Child, Ledger, LedgerLayout, check_directory};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, SystemClock};
use treering_lsm::{Db, IoBackend, Options};

pub(super) const SUITE: Suite = Suite {
    number: 4,
    name: "kill",
    guarantee: "After SIGKILL, every acknowledged write is present, batches are atomic, and no \
        other data appears",
    unit: "kills",
    ci_cases: 4,
    nightly_units: 2_000,
    required_counters: &[],
    parallel: true,
    run,
};

/// The task name that selects this suite's child process.
pub(super) const TASK: &str = "kill";

/// The number of crash cycles per case.
const CYCLE_COUNT: u64 = 10;
/// The minimum and maximum delay between starting the child and killing it.
const KILL_DELAY_RANGE_MS: (u64, u64) = (5, 2_000);
/// The timeout for the child to start opening the database.
const CHILD_SECONDS_MAX: u64 = 60;

/// The child's stages, which it publishes in the ledger's state word.
pub(super) const STARTED: u64 = 0;
pub(super) const OPENING: u64 = 1;
pub(super) const OPEN: u64 = 2;
pub(super) const WRITING: u64 = 3;

/// Returns the size of the workload. The parent and the child derive the same layout from the seed.
fn ledger_layout(seed: u64) -> LedgerLayout {
    let mut random = Random::scrambled(seed);
    LedgerLayout {
        threads: 2 + random.below(3) as usize,
        keys: 50 << random.below(5),
        value_bytes: 20 << random.below(5),
    }
}

fn options(seed: u64, io: IoBackend) -> Options {
    let mut options = crate::workload::tiny_options();
    options.io = io;
    options.memory_limit = 32 << 20;
    // Use small memtables so that flushes and compactions are running when the kill arrives.
    let sizes = [16 << 10, 128 << 10, 1 << 20, 4 << 20];
    options.write_buffer_bytes = Some(*Random::scrambled(!seed).pick(&sizes));
    options
}

/// Alternates between io_uring (where available) and POSIX I/O.
fn io_backend_for(cycle: u64) -> IoBackend {
    if cycle.is_multiple_of(2) { IoBackend::Auto } else { IoBackend::Posix }
}

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let directory = tempfile::Builder::new().prefix("treering-hunt-").tempdir();
    let directory =
        directory.map_err(|error| format!("cannot create a temporary directory: {error}"))?;
    let mut random = Random::scrambled(seed);
    for cycle in 0..CYCLE_COUNT {
        run_cycle(seed, cycle, directory.path(), &mut random, counters)
            .map_err(|failure| format!("cycle {cycle}: {failure}"))?;
    }
    let ledger = open_ledger(directory.path(), ledger_layout(seed))?;
    let path = directory.path().join("db");
    let db = Db::open(&path, options(seed, io_backend_for(CYCLE_COUNT)));
    let db = db.map_err(|error| format!("final open failed: {error}"))?;
    child::create_keyspaces(&db).map_err(|error| error.to_string())?;
    let key_count =
        ledger.verify(&db).map_err(|failure| format!("after the final open: {failure}"))?;
    counters.record("keys", key_count);
    db.verify().map_err(|error| format!("verify failed: {error}"))?;
    db.wait_for_compactions()
        .map_err(|error| format!("waiting for compactions failed: {error}"))?;
    let stats = db.stats();
    db.close().map_err(|error| format!("close failed: {error}"))?;
    check_directory(&path, &stats)?;
    Ok(CaseStatus::Passed)
}

pub(super) fn open_ledger(directory: &Path, layout: LedgerLayout) -> Result<Ledger, TestFailure> {
    Ledger::open(&directory.join("ledger"), layout)
        .map_err(|error| format!("cannot open the ledger: {error}"))
}

/// Runs one crash cycle: starts a child and kills it after a random delay.
fn run_cycle(
    seed: u64,
    cycle: u64,
    directory: &Path,
    random: &mut Random,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let ledger = open_ledger(directory, ledger_layout(seed))?;
    ledger.state().store(STARTED, Ordering::Release);
    let path = directory.to_string_lossy().into_owned();
    let child = Child::start(TASK, [path, seed.to_string(), cycle.to_string()]);
    let mut child = child.map_err(|error| format!("cannot start the child process: {error}"))?;
    let clock = SystemClock::new();
    if random.one_in(10) {
        while ledger.state().load(Ordering::Acquire) == STARTED && !child.has_exited() {
            if clock.now().as_secs() > CHILD_SECONDS_MAX {
                return Err("timed out waiting for the child process to start".to_owned());
            }
            clock.sleep(Duration::from_micros(50));
        }
        clock.sleep(Duration::from_micros(random.below(4_000)));
    } else {
        clock.sleep(Duration::from_millis(kill_delay_ms(random)));
    }
    let stage = ledger.state().load(Ordering::Acquire);
    child.kill(/* device_failed */ false)?;
    // The counter names for `OPENING`, `OPEN` (verifying the ledger) and `WRITING`.
    let stage_names = ["in_open", "in_comparison", "at_work"];
    match (stage as usize).checked_sub(1) {
        // The child had not touched the database yet, so this kill does not count.
        None => counters.record("killed_before_open", 1),
        Some(stage) => {
            counters.record_checked(1);
            counters.record_fault(stage_names[stage.min(stage_names.len() - 1)], 1);
        }
    }
    Ok(())
}

/// Returns a roughly log-uniform delay in milliseconds. Short runs are cheap, and long runs reach
/// more states.
fn kill_delay_ms(random: &mut Random) -> u64 {
    let (min_ms, max_ms) = KILL_DELAY_RANGE_MS;
    let doublings = (max_ms / min_ms).ilog2();
    let base_ms = min_ms << random.below(u64::from(doublings) + 1);
    (base_ms + random.below(base_ms)).min(max_ms)
}
