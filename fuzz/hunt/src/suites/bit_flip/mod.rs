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

mod detection;
mod targets;

use crate::runner::{CaseStatus, Failure, Suite, Tally, take_largest_allocation};
use crate::workload::{Examination, Expectations, examine, is_corruption_of};
use detection::must_be_detected;
use std::sync::Arc;
use targets::{Kind, Target, case_at, targets};

pub(super) const SUITE: Suite = Suite {
    number: 7,
    name: "bit-flip",
    guarantee: "A single flipped bit in any file never causes a wrong result: it is either \
        harmless or reported as corruption of that file",
    unit: "flips",
    ci_cases: 60,
    nightly_units: 6_000_000,
    parallel: true,
    run,
};

/// The largest allocation allowed. It catches code that trusts a corrupt length field.
const ALLOCATION_BYTES_MAX: u64 = 1 << 30;

fn run(seed: u64, tally: &mut Tally) -> Result<CaseStatus, Failure> {
    let targets = targets()?;
    let Some((target, shard)) = seed.checked_sub(1).and_then(|index| case_at(targets, index))
    else {
        return Ok(CaseStatus::Exhausted);
    };
    take_largest_allocation();
    for bit in (shard..target.bits()).step_by(target.shard_count() as usize) {
        let with_context = |failure| format!("bit {bit} of {}: {failure}", target.name());
        flip(target, bit, tally).map_err(with_context)?;
        let largest = take_largest_allocation();
        if largest > ALLOCATION_BYTES_MAX {
            return Err(with_context(format!(
                "allocated {largest} bytes at once, more than the limit"
            )));
        }
        tally.record_max("max_allocation_bytes", largest);
    }
    Ok(CaseStatus::Done)
}

fn flip(target: &Target, bit: u64, tally: &mut Tally) -> Result<(), Failure> {
    let disk = target.database.disk.after_kill();
    disk.flip_bit(&target.path, bit).map_err(|error| error.to_string())?;
    let specimen = &target.database.specimen;
    let is_wal = matches!(target.kind, Kind::Segment | Kind::Ring);
    let is_unused_after_open = is_wal || target.kind == Kind::Ballast;
    let allowed = Expectations {
        // Corruption in the WAL may drop commits that were never synced.
        commits_min: if is_wal { specimen.synced } else { specimen.commits() },
        is_expected_error: &|error| is_corruption_of(error, |name| name == target.file),
        keyspaces: &target.keyspaces,
        baseline: target.database.known.filter(|_| is_unused_after_open),
        sample_offset: bit,
    };
    let files = || {
        let mut files = specimen.files.clone();
        if let Some(bytes) = files.get_mut(&target.file) {
            Arc::make_mut(bytes)[(bit / 8) as usize] ^= 1 << (bit % 8);
        }
        files
    };
    let answer = examine(specimen, &disk, &files, &allowed)?;
    let byte = (bit / 8) as usize;
    let kind = target.kind.label();
    tally.checked(1);
    tally.fired(kind, 1);
    match answer {
        Examination::Correct(_)
            if must_be_detected(target.kind, specimen.files[&target.file].len(), byte) =>
        {
            return Err("neither reads nor verify detected the corruption".to_owned());
        }
        Examination::Correct(_) => tally.record(&format!("harmless_{kind}"), 1),
        Examination::OpenFailed(_) | Examination::CorruptionReported(_)
            if target.kind == Kind::Ballast =>
        {
            return Err(
                "corruption was reported for the ballast file, which is never read".to_owned()
            );
        }
        Examination::OpenFailed(_) => tally.record(&format!("refused_{kind}"), 1),
        Examination::CorruptionReported(_) => tally.record(&format!("reported_{kind}"), 1),
    }
    Ok(())
}
