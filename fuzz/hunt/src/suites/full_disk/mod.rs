//! Suite 20: random workloads on a small volume that keeps filling up, with crashes.
//!
//! A case fills the database until it rejects writes, deletes its way back, and repeats that. Kills
//! and power cuts arrive at random I/O calls of both phases and of recovery.
//!
//! These guarantees always hold:
//! 1. The database opens, and holds a prefix of its commits. The prefix includes every acknowledged
//!    commit after a kill, and every durable one after a power cut.
//! 2. A rejected write has no effect. The exception is a `Sync` write during which the file system
//!    itself ran out of space: it is applied completely or not at all.
//! 3. Every call returns, and background work ends.
//! 4. The files never exceed `disk_quota`, even during a job. Unless another program shares the
//!    volume, the file system itself never runs out of space. Recovery from a crash is exempt,
//!    because it removes orphaned files only after writing its own.
//!
//! These hold once no snapshot or cursor is open:
//!
//! 5. Deletes (in batches of up to 100), dropping a keyspace and manual compactions succeed.
//! 6. Writes resume by themselves, at the latest when half of the live data has been deleted.
//!
//! Another program may share the volume. Guarantees 5 and 6 still hold if it takes up to 1/4 of the
//! volume, and leaves both 1/8 of it and half of the reserve free when it does. If it takes more,
//! it may take the reserve, and the ballast once that is released. Only guarantees 1 to 4 hold
//! then: any write, delete or compaction may fail with `NoSpace`. Guarantees 5 and 6 apply again,
//! without a reopen, once the program has returned the space and the failed jobs have been retried.
//!
//! Finally, a load of a random shape fills the volume again, and the database must settle.
//!
//! Most cases run on a simulated disk with manual background work, and replay exactly. Of 16 seeds,
//! 2 use background threads instead, and 1 kills real processes on an ext4 image. That needs root,
//! loop devices and `mkfs.ext4`; without them, the seed runs on the simulated disk.

mod config;
mod deletion;
mod driver;
mod filling;
mod generator;
mod model;
mod pin;
mod real_files;
mod volume;

pub(super) use real_files::{TASK, child};

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure};
use crate::workload::{BLOB_FLUSHES, BLOB_RELOCATIONS, count_blob_jobs};
use config::Config;
use deletion::Deletion;
use driver::Driver;
use generator::Generator;

pub(super) const SUITE: Suite = Suite {
    number: 20,
    name: "full-disk",
    guarantee: "A database that keeps filling its volume or quota, with crashes, loses no \
        acknowledged write and can always delete its way back to accepting writes",
    unit: "fills",
    ci_cases: 8,
    nightly_units: 20_000,
    required_counters: &[FULL, KILL, POWER_CUT, CRASH_WHILE_FULL, BLOB_FLUSHES, BLOB_RELOCATIONS],
    parallel: true,
    run,
};

/// The faults: the database rejected all ordinary writes, and the 2 kinds of crash.
const FULL: &str = "full";
const KILL: &str = "kill";
const POWER_CUT: &str = "power_cut";
/// The counter of crashes between filling up and resuming writes.
const CRASH_WHILE_FULL: &str = "crashes_while_full";

/// The number of times that a case fills the database.
const FILL_COUNT: u64 = 4;

/// The reason why a phase of a case ends early.
#[derive(Debug)]
enum Stop {
    /// The scheduled crash has occurred.
    Crashed,
    Failed(TestFailure),
}

impl From<TestFailure> for Stop {
    fn from(failure: TestFailure) -> Stop {
        Stop::Failed(failure)
    }
}

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    if seed % 16 == 7 && real_files::run(seed, counters)? == CaseStatus::Passed {
        return Ok(CaseStatus::Passed);
    }
    let mut random = Random::scrambled(seed);
    let config = Config::random(&mut random, /* has_threads */ seed % 8 == 4);
    count_blob_jobs(counters, |counters| run_simulated(&config, random, counters))
        .map_err(|failure| format!("{failure}\n{config:?}"))?;
    Ok(CaseStatus::Passed)
}

fn run_simulated(
    config: &Config,
    mut random: Random,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let mut generator = Generator::new(config, Random::new(random.next_u64()));
    let ingests = generator.ingests();
    let mut driver = Driver::new(config, &ingests, random, counters)?;
    for fill in 0..FILL_COUNT {
        driver
            .run_phase(|driver| filling::fill(driver, &mut generator, &ingests))
            .map_err(|failure| format!("fill {fill}: {failure}"))?;
        driver.counters.record_fault(FULL, 1);
        let deletion = Deletion::random(&mut driver);
        let crash_count = driver
            .run_phase(|driver| deletion.run(driver))
            .map_err(|failure| format!("after fill {fill}, {deletion:?}: {failure}"))?;
        driver.counters.record(CRASH_WHILE_FULL, crash_count);
        driver.counters.record_checked(1);
    }
    driver.finish()
}
