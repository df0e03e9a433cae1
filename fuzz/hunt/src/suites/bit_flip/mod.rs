//! Suite 7: flips every bit of every file of several small databases, one bit at a time.
//!
//! The bits of a file are split into shards, and each case covers one shard. A shard takes every
//! n-th bit, so it touches all parts of its file. Seeds cycle through the files, so the first few
//! cases touch every file. All cases together flip each bit exactly once.
//!
//! ```text
//! seeds 1 to t      the first shard of each of the t files
//! seeds from t + 1  the second shard of each file that has one, and so on until `Exhausted`
//! ```
//!
//! After each flip, the suite opens the database and reads all of it. Every read must return either
//! the correct data or a corruption error that names the modified file. Where
//! docs/internals/format.md guarantees that a reader checks the byte, correct data is not enough:
//! the corruption must be reported.
//!
//! The first cases also destroy one sector each of a larger database, and measure what a repair
//! loses (see `sectors`).

mod detection;
mod sectors;
mod targets;

use crate::runner::{CaseStatus, Counters, Suite, TestFailure, take_largest_allocation};
use crate::workload::{Examination, Expectations, examine, is_corruption_of};
use detection::must_be_detected;
use std::sync::Arc;
use targets::{Target, TargetKind, case_at, targets};

pub(super) const SUITE: Suite = Suite {
    number: 7,
    name: "bit-flip",
    guarantee: "A single flipped bit in any file never causes a wrong result: it is either \
        harmless or reported as corruption of that file. After a repair, a bad sector has cost \
        only the entries in it",
    unit: "flips",
    ci_cases: 80,
    nightly_units: 6_000_000,
    required_counters: &["reported_blob"],
    parallel: true,
    run,
};

/// The largest allocation allowed. It catches code that trusts a corrupt length field.
const ALLOCATION_BYTES_MAX: u64 = 1 << 30;

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let targets = targets()?;
    let Some((target, shard)) = seed.checked_sub(1).and_then(|index| case_at(targets, index))
    else {
        return Ok(CaseStatus::Exhausted);
    };
    sectors::destroy_and_repair(seed - 1, counters)?;
    take_largest_allocation();
    for bit in (shard..target.bit_count()).step_by(target.shard_count() as usize) {
        let with_context = |failure| format!("bit {bit} of {}: {failure}", target.name());
        flip_and_check(target, bit, counters).map_err(with_context)?;
        let largest_bytes = take_largest_allocation();
        if largest_bytes > ALLOCATION_BYTES_MAX {
            return Err(with_context(format!(
                "allocated {largest_bytes} bytes at once, more than the limit"
            )));
        }
        counters.record_max("max_allocation_bytes", largest_bytes);
    }
    Ok(CaseStatus::Passed)
}

fn flip_and_check(target: &Target, bit: u64, counters: &mut Counters) -> Result<(), TestFailure> {
    let disk = target.database.disk.after_kill();
    disk.flip_bit(&target.path, bit).map_err(|error| error.to_string())?;
    let fixture = &target.database.fixture;
    let is_wal = matches!(target.kind, TargetKind::Segment | TargetKind::Ring);
    let is_unused_after_open = is_wal || target.kind == TargetKind::Ballast;
    let expectations = Expectations {
        // Corruption in the WAL may drop commits that were never synced.
        commits_min: if is_wal { fixture.synced_commits } else { fixture.commit_count() },
        is_expected_error: &|error| is_corruption_of(error, |name| name == target.file),
        keyspaces: &target.keyspaces,
        baseline: target.database.baseline.filter(|_| is_unused_after_open),
        sample_offset: bit,
    };
    let corrupted_files = || {
        let mut corrupted_files = fixture.files.clone();
        if let Some(bytes) = corrupted_files.get_mut(&target.file) {
            Arc::make_mut(bytes)[(bit / 8) as usize] ^= 1 << (bit % 8);
        }
        corrupted_files
    };
    let examination = examine(fixture, &disk, &corrupted_files, &expectations)?;
    let byte_offset = (bit / 8) as usize;
    let kind = target.kind.label();
    counters.record_checked(1);
    counters.record_fault(kind, 1);
    match examination {
        Examination::Correct(_)
            if must_be_detected(target.kind, fixture.files[&target.file].len(), byte_offset) =>
        {
            return Err("neither reads nor verify detected the corruption".to_owned());
        }
        Examination::Correct(_) => counters.record(&format!("harmless_{kind}"), 1),
        Examination::OpenFailed(_) | Examination::CorruptionReported(_)
            if target.kind == TargetKind::Ballast =>
        {
            return Err(
                "corruption was reported for the ballast file, which is never read".to_owned()
            );
        }
        Examination::OpenFailed(_) => counters.record(&format!("refused_{kind}"), 1),
        Examination::CorruptionReported(_) => counters.record(&format!("reported_{kind}"), 1),
    }
    Ok(())
}
