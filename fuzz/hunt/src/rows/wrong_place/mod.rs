//! Suite 8: data with valid checksums in the wrong location, and other file-level corruption that a
//! disk, a restore or an operator can cause.
//!
//! Blocks and sectors are swapped, duplicated, zeroed or reverted to an earlier state. Files are
//! truncated, extended, deleted, renamed or copied over each other, and `CURRENT` is rolled back.
//! Each corruption is applied alone, to a fresh copy of a random database. The databases differ in
//! their number of reopens, flushes and syncs, and in how they were shut down.
//!
//! Seeds are grouped into blocks of 50 databases. Each case applies one slice of a database's
//! corruptions, which is every 8th one:
//!
//! ```text
//! seed = 1 + block * 400 + slice * 50 + database
//! ```

mod blocks;
mod change;
mod list;

use crate::drive::{Case, Random, Failure, Row, Tally, take_largest_allocation};
use crate::world::{
    Allowed, Answer, COUNTER, Files, Known, Map, Recipe, Rest, Specimen, contents, disk_of,
    examine, is_corruption_of, open, other_options, tiny_options,
};
use change::Change;
use list::changes;
use treering_lsm::file::name;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Compression, Error, FilterPolicy};

pub(super) const ROW: Row = Row {
    number: 8,
    name: "misplaced-data",
    promise: "Misplaced, stale or missing blocks and files cause an error or a correct result, never wrong data, and a failed open modifies no existing file",
    unit: "cases",
    ci_cases: 16,
    nightly: 200_000,
    parallel: true,
    run,
};

/// The number of databases per block. This many consecutive seeds use different databases.
const DATABASES: u64 = 50;
/// The number of cases among which the corruptions of one database are divided.
const SLICES: u64 = 8;
/// One in this many successful recoveries is followed by a write, a crash and another recovery.
const LIVED_ON_ONE_IN: u64 = 4;
/// The largest allocation allowed. It catches code that trusts a corrupt length field.
const ALLOCATION_BYTES_MAX: u64 = 1 << 30;

fn run(seed: u64, tally: &mut Tally) -> Result<Case, Failure> {
    let index = seed.saturating_sub(1);
    let (block, slice) = (index / (DATABASES * SLICES), index / DATABASES % SLICES);
    let database = block * DATABASES + index % DATABASES;
    let mut random = Random::scrambled(database);
    let recipe = draw_recipe(database, &mut random);
    let specimen = Specimen::make(&recipe)?;
    let disk = disk_of(&specimen.files).map_err(|error| error.to_string())?;
    let undamaged =
        open(&disk, &specimen.options).map_err(|error| format!("cannot open the intact database: {error}"))?;
    let known = Known { trace: disk.trace(), commits: specimen.commits() };
    drop(undamaged);
    let all = changes(&specimen, &mut random);
    take_largest_allocation();
    for change in all.iter().skip(slice as usize).step_by(SLICES as usize) {
        let mut files = specimen.files.clone();
        change.apply(&specimen, &mut files);
        if files == specimen.files {
            tally.note("without_effect", 1);
            continue;
        }
        let place = |failure| format!("{change} on a database in state {:?}: {failure}", recipe.rest);
        check(&specimen, &files, change, known, &mut random, tally).map_err(place)?;
        let largest = take_largest_allocation();
        if largest > ALLOCATION_BYTES_MAX {
            return Err(place(format!("allocated {largest} bytes at once, more than the limit")));
        }
        tally.note_max("max_allocation_bytes", largest);
    }
    Ok(Case::Done)
}

fn draw_recipe(seed: u64, random: &mut Random) -> Recipe {
    let mut options = tiny_options();
    // Avoid querying the core count on every open.
    options.background_jobs = Some(2);
    let policies = [
        FilterPolicy::None,
        FilterPolicy::Blocked { bits: 10 },
        FilterPolicy::Standard { bits: 8 },
    ];
    let compressions = [Compression::None, Compression::Lz4, Compression::Zstd];
    let mut other = other_options();
    for keyspace in [&mut options.default_keyspace, &mut other] {
        keyspace.filter = *random.pick(&policies);
        keyspace.compression = [*random.pick(&compressions); 7];
    }
    // One in 3 databases writes several times the capacity of the WAL ring buffer, so that the ring
    // buffer wraps and WAL segments are recycled.
    let long = random.one_in(3);
    Recipe {
        seed,
        options,
        other,
        commits: 20 + random.below(230) as usize + if long { 200 } else { 0 },
        keys: 10 + random.below(60),
        value_bytes_end: if long { 2_000 } else { *random.pick(&[1, 40, 90, 400]) },
        flush_every: if long { 30 } else { *random.pick(&[0, 15, 40, 90]) },
        sync_one_in: *random.pick(&[0, 3, 20]),
        earlier_runs: random.below(4) as usize,
        rest: *random.pick(&[Rest::Closed, Rest::Killed, Rest::Killed, Rest::Flushed]),
    }
}

fn check(
    specimen: &Specimen,
    files: &Files,
    change: &Change,
    known: Known,
    random: &mut Random,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let touched: Vec<&str> = specimen
        .files
        .keys()
        .chain(files.keys())
        .map(String::as_str)
        .filter(|name| specimen.files.get(*name) != files.get(*name))
        .collect();
    let in_log = touched.iter().any(|name| is_log(name));
    let only_log = touched.iter().all(|name| is_log(name));
    let report = |error: &Error| match error {
        Error::NotADatabase { .. } => !files.contains_key(name::CURRENT),
        error => is_corruption_of(error, |name| touched.iter().any(|at| may_blame(at, name))),
    };
    let allowed = Allowed {
        commits_min: if in_log { specimen.synced } else { specimen.commits() },
        report: &report,
        keyspaces: &[0, 1],
        known: Some(known).filter(|_| only_log),
        turn: random.next_u64(),
    };
    let disk = disk_of(files).map_err(|error| error.to_string())?;
    let answer = examine(specimen, &disk, &|| files.clone(), &allowed)?;
    tally.checked(1);
    tally.fired(change.word(), 1);
    match answer {
        Answer::Refused(error) | Answer::Reported(error) => {
            let exact = is_corruption_of(&error, |name| touched.contains(&name));
            tally.note("detected", 1);
            tally.note("named_another_file", u64::from(!exact));
        }
        Answer::Right(commits) => {
            tally.note("right", 1);
            tally.note("shorter_log", u64::from(commits < specimen.commits()));
            if random.one_in(LIVED_ON_ONE_IN) {
                let truth = specimen.state(commits).ok_or("no expected state exists for the recovered number of commits")?;
                live_on(specimen, &disk, truth)?;
                tally.note("lived_on", 1);
            }
        }
    }
    Ok(())
}

fn is_log(name: &str) -> bool {
    name == name::RING || name.ends_with(".wal")
}

/// Returns true if corruption of `modified` may be reported as corruption of `name`. When one file
/// refers to another, the engine cannot know which of the two is wrong.
fn may_blame(touched: &str, name: &str) -> bool {
    let is_state = |name: &str| name == name::CURRENT || name.starts_with("MANIFEST-");
    touched == name
        || is_log(touched) && is_log(name)
        // Stale metadata refers to deleted tables and does not match the newer WAL.
        || is_state(touched) && (is_state(name) || is_log(name) || name.ends_with(".sst"))
}

/// Checks that data discarded by recovery does not reappear. After one more write and a process
/// crash, the database must hold exactly `recovered` plus that write.
fn live_on(specimen: &Specimen, disk: &SimDisk, truth: &Map) -> Result<(), Failure> {
    let disk = disk.after_kill();
    let after = |error: Error| format!("after recovery: {error}");
    let db = open(&disk, &specimen.options).map_err(after)?;
    db.put(COUNTER, b"after").map_err(after)?;
    let disk = disk.after_kill();
    drop(db);
    let db = open(&disk, &specimen.options).map_err(after)?;
    let found = contents(&db).map_err(after)?;
    let mut expected = truth.clone();
    expected.insert((0, COUNTER.to_vec()), b"after".to_vec());
    if found != expected {
        return Err(
            "the contents are wrong after recovery, one more write and a process crash".to_owned()
        );
    }
    Ok(())
}
