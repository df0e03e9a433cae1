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

mod place;
mod targets;

use crate::drive::{Case, Failure, Row, Tally, take_largest_allocation};
use crate::world::{Allowed, Answer, examine, is_corruption_of};
use place::must_be_found;
use std::sync::Arc;
use targets::{Kind, Target, cases, targets};

pub(super) const ROW: Row = Row {
    number: 7,
    name: "bit-flip",
    promise: "A single flipped bit in any file never causes a wrong result: it is either harmless or reported as corruption of that file",
    unit: "flips",
    ci_cases: 60,
    nightly: 6_000_000,
    parallel: true,
    run,
};

/// The largest allocation allowed. It catches code that trusts a corrupt length field.
const ALLOCATION_BYTES_MAX: u64 = 1 << 30;

fn run(seed: u64, tally: &mut Tally) -> Result<Case, Failure> {
    let targets = targets()?;
    let Some((target, share)) = seed.checked_sub(1).and_then(|index| cases(targets, index)) else {
        return Ok(Case::Exhausted);
    };
    take_largest_allocation();
    for bit in (share..target.bits()).step_by(target.shares() as usize) {
        let place = |failure| format!("bit {bit} of {}: {failure}", target.name());
        flip(target, bit, tally).map_err(place)?;
        let largest = take_largest_allocation();
        if largest > ALLOCATION_BYTES_MAX {
            return Err(place(format!("allocated {largest} bytes at once, more than the limit")));
        }
        tally.note_max("max_allocation_bytes", largest);
    }
    Ok(Case::Done)
}

fn flip(target: &Target, bit: u64, tally: &mut Tally) -> Result<(), Failure> {
    let disk = target.database.disk.after_kill();
    disk.flip_bit(&target.path, bit).map_err(|error| error.to_string())?;
    let specimen = &target.database.specimen;
    let by_log = matches!(target.kind, Kind::Segment | Kind::Ring);
    let by_opening_alone = by_log || target.kind == Kind::Ballast;
    let allowed = Allowed {
        // Corruption in the WAL may drop commits that were never synced.
        commits_min: if by_log { specimen.synced } else { specimen.commits() },
        report: &|error| is_corruption_of(error, |name| name == target.file),
        keyspaces: &target.keyspaces,
        known: target.database.known.filter(|_| by_opening_alone),
        turn: bit,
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
    let kind = target.kind.word();
    tally.checked(1);
    tally.fired(kind, 1);
    match answer {
        Answer::Right(_)
            if must_be_found(target.kind, specimen.files[&target.file].len(), byte) =>
        {
            return Err("neither reads nor verify detected the corruption".to_owned());
        }
        Answer::Right(_) => tally.note(&format!("harmless_{kind}"), 1),
        Answer::Refused(_) | Answer::Reported(_) if target.kind == Kind::Ballast => {
            return Err("corruption was reported for the ballast file, which is never read".to_owned());
        }
        Answer::Refused(_) => tally.note(&format!("refused_{kind}"), 1),
        Answer::Reported(_) => tally.note(&format!("reported_{kind}"), 1),
    }
    Ok(())
}
