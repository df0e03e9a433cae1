//! Suite 1: exhaustive crash testing. Runs every short sequence of operations, cuts the power at
//! every I/O call, and recovers from every subset of the unsynced changes.
//!
//! Short sequences find most bugs: 24 of 26 known file system crash-consistency bugs need at most 3
//! operations (CrashMonkey, Mohan et al., OSDI 2018). Seeds enumerate the sequences, shortest
//! first:
//!
//! ```text
//! seeds 1 to 20: 1 operation     21 to 420: 2     421 to 8420: 3     8421 to 168420: 4
//! ```
//!
//! A sequence first runs to completion. It then runs once per I/O call, with a power failure at
//! that call. Each failure yields several crash images, which are the disk states it could leave.
//! With up to 10 unsynced changes, there is one image per subset and a few more with torn writes.
//! With more changes, there are 64 random images. One further image models a process crash without
//! a power failure. Identical images are checked only once.
//!
//! Each sequence runs on two databases: an empty one without blob files, and one whose blob file is
//! due for garbage collection after one overwrite.

mod scenario;
mod start;

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure};
use crate::workload::{
    BLOB_FLUSHES, BLOB_RELOCATIONS, contents, count_blob_jobs, open, tiny_options,
};
use scenario::{ExpectedState, Scenario};
use start::Start;
use std::collections::HashSet;
use treering_lsm::WriteOptions;
use treering_lsm::io::sim::{LossModel, SimDisk};

pub(super) const SUITE: Suite = Suite {
    number: 1,
    name: "crash-exhaustive",
    guarantee: "A crash at any I/O call of any short sequence of operations never loses a durable \
        commit, applies part of a commit or invents data",
    unit: "images",
    ci_cases: 36,
    nightly_units: 2_000_000,
    required_counters: &[BLOB_FLUSHES, BLOB_RELOCATIONS],
    parallel: true,
    run,
};

/// The maximum length of a sequence.
const SEQUENCE_LENGTH_MAX: u32 = 4;
/// The maximum number of unsynced changes for which all subsets are tested.
const SUBSET_BITS_MAX: usize = 10;
/// The number of random images if there are more unsynced changes than that.
const RANDOM_IMAGE_COUNT: u64 = 64;
/// The number of images with torn writes that are tested in addition to all subsets.
const TORN_IMAGE_COUNT: u64 = 4;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A buffered put.
    Put,
    SyncedPut,
    /// A buffered batch that writes to both keyspaces.
    Batch,
    /// A buffered delete.
    Delete,
    /// Buffered range deletes in both keyspaces. One range is unbounded.
    DeleteRange,
    /// A put so large that a second one fills the memtable and starts a new WAL segment.
    LargePut,
    /// Buffered merges in both keyspaces, through an indexed batch.
    Merge,
    /// A batch that is larger than the memtable and writes to both keyspaces.
    LargeBatch,
    /// A buffered transaction that writes to both keyspaces.
    Transaction,
    /// Ingests an external SST file into the default keyspace.
    Ingest,
    /// A buffered batch that also writes to a keyspace with a TTL, a compaction filter and guard
    /// keys (keys at which tables are split).
    ExpiringPut,
    /// Drops and recreates the keyspace with the TTL.
    DropKeyspace,
    /// Advances the clock by 1/3 of that TTL.
    AdvanceClock,
    Flush,
    Compact,
    /// Runs one step of background work.
    Background,
    /// Takes and holds a snapshot, whose contents must never change.
    Snapshot,
    /// Changes the options of the default keyspace.
    SetOptions,
    /// Creates and keeps a checkpoint, whose contents must never change.
    Checkpoint,
    /// Closes and reopens the database.
    Reopen,
}

const STEPS: [Step; 20] = [
    Step::Put,
    Step::SyncedPut,
    Step::Batch,
    Step::Delete,
    Step::DeleteRange,
    Step::LargePut,
    Step::Merge,
    Step::LargeBatch,
    Step::Transaction,
    Step::Ingest,
    Step::ExpiringPut,
    Step::DropKeyspace,
    Step::AdvanceClock,
    Step::Flush,
    Step::Compact,
    Step::Background,
    Step::Snapshot,
    Step::SetOptions,
    Step::Checkpoint,
    Step::Reopen,
];

/// Returns the sequence for a seed, or `None` if the seed is out of range.
fn sequence(seed: u64) -> Option<Vec<Step>> {
    let mut index = seed.checked_sub(1)?;
    let base = STEPS.len() as u64;
    for length in 1..=SEQUENCE_LENGTH_MAX {
        let count = base.pow(length);
        if index < count {
            let digit = |position: u32| STEPS[(index / base.pow(position) % base) as usize];
            return Some((0..length).rev().map(digit).collect());
        }
        index -= count;
    }
    None
}

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let Some(steps) = sequence(seed) else { return Ok(CaseStatus::Exhausted) };
    for start in Start::all() {
        count_blob_jobs(counters, |counters| run_from(start, &steps, seed, counters))
            .map_err(|failure| format!("{steps:?} on {}: {failure}", start.name))?;
    }
    // Count the sequences by length.
    counters.record(&format!("scenarios_of_{}", steps.len()), 1);
    Ok(CaseStatus::Passed)
}

/// Runs the sequence without faults, and then with a power failure at each of its I/O calls.
fn run_from(
    start: &Start,
    steps: &[Step],
    seed: u64,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let disk = start.disk();
    let first_io_index = disk.io_count();
    run_without_faults(&disk, start, steps)?;
    let io_count = disk.io_count() - first_io_index;
    let mut checked_images = HashSet::new();
    for index in 0..io_count {
        let disk = start.disk();
        let expected = run_until_power_failure(&disk, start, steps, first_io_index + index)?;
        counters.record_fault("cut", u64::from(disk.power_is_cut()));
        check_images(&disk, &expected, seed ^ (index << 32), &mut checked_images, counters)
            .map_err(|failure| format!("power failure at I/O {index} of {io_count}: {failure}"))?;
    }
    Ok(())
}

/// Runs the sequence without faults. Every step must succeed and leave the expected contents.
fn run_without_faults(disk: &SimDisk, start: &Start, steps: &[Step]) -> Result<(), TestFailure> {
    let mut scenario =
        Scenario::open(disk, start).map_err(|error| format!("open failed: {error}"))?;
    for step in steps {
        scenario
            .step(*step)
            .map_err(|error| format!("{step:?} failed without a power failure: {error}"))?;
        scenario.check().map_err(|failure| format!("after {step:?}: {failure}"))?;
    }
    Ok(())
}

/// Runs the sequence with a power failure at I/O call `index`. Returns what had been attempted and
/// acknowledged by then.
fn run_until_power_failure(
    disk: &SimDisk,
    start: &Start,
    steps: &[Step],
    index: u64,
) -> Result<ExpectedState, TestFailure> {
    disk.cut_power_at(index);
    let Ok(mut scenario) = Scenario::open(disk, start) else {
        return Ok(ExpectedState::at(start));
    };
    for step in steps {
        if let Err(error) = scenario.step(*step) {
            if !disk.power_is_cut() {
                return Err(format!("{step:?} failed before the power failure: {error}"));
            }
            break;
        }
    }
    Ok(scenario.expected)
}

/// Recovers and checks every crash image of the disk's current state.
fn check_images(
    disk: &SimDisk,
    expected: &ExpectedState,
    seed: u64,
    checked_images: &mut HashSet<(u64, usize, usize, usize)>,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let history = &expected.history;
    let mut random = Random::scrambled(seed);
    let mut check = |image: SimDisk, commits_min: usize, describe_image: &dyn Fn() -> String| {
        let is_new = checked_images.insert((
            image.fingerprint(),
            commits_min,
            history.commits.len(),
            expected.completed_count(),
        ));
        if !is_new {
            counters.record("equal_images", 1);
            return Ok(());
        }
        counters.record_checked(1);
        let write_again = random.one_in(16);
        check_image(image, expected, commits_min, write_again)
            .map_err(|failure| format!("{}: {failure}", describe_image()))
    };
    check(disk.after_kill(), history.acknowledged, &|| "killed".to_owned())?;
    let pending: Vec<u64> = disk.pending_changes().iter().map(|change| change.sequence).collect();
    let describe = |mask: u64| {
        let pending_changes = disk.pending_changes();
        let lost = pending_changes.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 0);
        let lost: Vec<&str> = lost.map(|(_, change)| change.description.as_str()).collect();
        format!("lost {lost:?}")
    };
    if pending.len() <= SUBSET_BITS_MAX {
        for mask in 0..1u64 << pending.len() {
            let keep = |sequence| {
                let bit = pending.iter().position(|pending| *pending == sequence);
                bit.is_none_or(|bit| mask >> bit & 1 == 1)
            };
            check(disk.after_power_cut_keeping(keep), history.synced, &|| describe(mask))?;
        }
    }
    let sample_count =
        if pending.len() <= SUBSET_BITS_MAX { TORN_IMAGE_COUNT } else { RANDOM_IMAGE_COUNT };
    for sample in 0..sample_count {
        let model = if sample_count == TORN_IMAGE_COUNT && sample % 2 == 0 {
            LossModel::Tear512
        } else if sample_count == TORN_IMAGE_COUNT {
            LossModel::Tear4096
        } else {
            LossModel::ALL[sample as usize % LossModel::ALL.len()]
        };
        let image = disk.after_power_cut(seed.wrapping_add(sample), model);
        check(image, history.synced, &|| format!("{model:?}, sample {sample}"))?;
    }
    Ok(())
}

fn check_image(
    image: SimDisk,
    expected: &ExpectedState,
    commits_min: usize,
    write_again: bool,
) -> Result<(), TestFailure> {
    expected.check_checkpoints(&image)?;
    let db = expected.expiring.open(&image).map_err(|error| format!("recovery failed: {error}"))?;
    let recovered = contents(&db).map_err(|error| format!("scan failed: {error}"))?;
    let surviving_commits = expected.history.check_prefix(&recovered, commits_min)?;
    expected.expiring.check(&db, surviving_commits)?;
    expected.check_options(&db)?;
    db.verify().map_err(|error| format!("verify failed: {error}"))?;
    if write_again {
        // The recovered database must be fully usable: a new `Sync` write must survive another
        // power failure.
        let put = db.default_keyspace().put_with(b"after", b"1", &WriteOptions::sync());
        put.map_err(|error| format!("a write after recovery failed: {error}"))?;
        drop(db);
        let image = image.after_power_cut(1, LossModel::DropAll);
        let db = open(&image, &tiny_options())
            .map_err(|error| format!("the second recovery failed: {error}"))?;
        let value = db
            .get(b"after")
            .map_err(|error| format!("a get after the second recovery failed: {error}"))?;
        if value.as_deref() != Some(b"1") {
            return Err("a Sync write after recovery was lost in the next power failure".to_owned());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sequence_has_exactly_one_seed() {
        let count =
            (1..=SEQUENCE_LENGTH_MAX).map(|length| (STEPS.len() as u64).pow(length)).sum::<u64>();
        let sequences: HashSet<String> = (1..=count)
            .map(|seed| format!("{:?}", sequence(seed).expect("the seed is in range")))
            .collect();
        assert_eq!(sequences.len() as u64, count);
        assert!(sequence(0).is_none() && sequence(count + 1).is_none());
    }
}
