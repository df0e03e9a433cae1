//! Suite 8: data with valid checksums in the wrong location, and other file-level corruption that a
//! disk, a restore or an operator can cause.
//!
//! Blocks and sectors are swapped, duplicated, zeroed or reverted to an earlier state. Files are
//! truncated, extended, deleted, renamed or copied over each other, and `CURRENT` is rolled back.
//! Each corruption is applied alone, to a fresh copy of a random database. The databases differ in
//! their number of reopens, flushes and syncs, in how they were shut down, and in their blob
//! options. One in 3 has no blob files.
//!
//! Seeds are grouped into blocks of 50 databases. Each case applies one slice of a database's
//! corruptions, which is every 8th one:
//!
//! ```text
//! seed = 1 + block * 400 + slice * 50 + database
//! ```

mod corruption;
mod generate;
mod layout;

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure, take_largest_allocation};
use crate::workload::{
    BLOB_RELOCATIONS, BlobOptions, COMMIT_COUNTER_KEY, Contents, Examination, Expectations, Files,
    Fixture, FixtureSpec, OpenBaseline, Shutdown, contents, count_blob_jobs, create_disk, examine,
    is_corruption_of, open, other_keyspace_options, tiny_options,
};
use corruption::Corruption;
use generate::corruptions;
use treering_lsm::file::name::{self, DataFile};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Compression, Error, FilterPolicy};

pub(super) const SUITE: Suite = Suite {
    number: 8,
    name: "misplaced-data",
    guarantee: "Misplaced, stale or missing blocks and files cause an error or a correct result, \
        never wrong data, and a failed open modifies no existing file",
    unit: "cases",
    ci_cases: 16,
    nightly_units: 200_000,
    required_counters: &[BLOB_RELOCATIONS, "detected_in_blob_files"],
    parallel: true,
    run,
};

/// The number of databases per block. This many consecutive seeds use different databases.
const DATABASES_PER_BLOCK: u64 = 50;
/// The number of cases among which the corruptions of one database are divided.
const SLICE_COUNT: u64 = 8;
/// One in this many successful recoveries is followed by a write, a crash and another recovery.
const WRITE_AFTER_RECOVERY_ONE_IN: u64 = 4;
/// The largest allocation allowed. It catches code that trusts a corrupt length field.
const ALLOCATION_BYTES_MAX: u64 = 1 << 30;

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let index = seed.saturating_sub(1);
    let (block, slice) =
        (index / (DATABASES_PER_BLOCK * SLICE_COUNT), index / DATABASES_PER_BLOCK % SLICE_COUNT);
    let database = block * DATABASES_PER_BLOCK + index % DATABASES_PER_BLOCK;
    let mut random = Random::scrambled(database);
    let spec = random_spec(database, &mut random);
    let fixture = count_blob_jobs(counters, |_| Fixture::create(&spec))?;
    let disk = create_disk(&fixture.files).map_err(|error| error.to_string())?;
    let intact = open(&disk, &fixture.options)
        .map_err(|error| format!("cannot open the intact database: {error}"))?;
    let baseline = OpenBaseline { trace: disk.trace(), commits: fixture.commit_count() };
    drop(intact);
    let all_corruptions = corruptions(&fixture, &mut random);
    take_largest_allocation();
    for corruption in all_corruptions.iter().skip(slice as usize).step_by(SLICE_COUNT as usize) {
        let mut files = fixture.files.clone();
        corruption.apply(&fixture, &mut files);
        if files == fixture.files {
            counters.record("without_effect", 1);
            continue;
        }
        let with_context =
            |failure| format!("{corruption} on a database in state {:?}: {failure}", spec.shutdown);
        check(&fixture, &files, corruption, baseline, &mut random, counters)
            .map_err(with_context)?;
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

fn random_spec(seed: u64, random: &mut Random) -> FixtureSpec {
    let mut options = tiny_options();
    // Avoid querying the core count on every open.
    options.background_jobs = Some(2);
    let policies = [
        FilterPolicy::None,
        FilterPolicy::Blocked { bits: 10 },
        FilterPolicy::Standard { bits: 8 },
    ];
    let compressions = [Compression::None, Compression::Lz4, Compression::Zstd];
    let mut other_keyspace = other_keyspace_options();
    for keyspace in [&mut options.default_keyspace, &mut other_keyspace] {
        keyspace.filter = *random.pick(&policies);
        keyspace.compression = [*random.pick(&compressions); 7];
        let has_blob_files = !seed.is_multiple_of(3);
        let blobs = if has_blob_files { BlobOptions::random(random) } else { BlobOptions::OFF };
        blobs.apply_to(keyspace);
    }
    // One in 3 databases writes several times the capacity of the WAL ring buffer, so that the ring
    // buffer wraps and WAL segments are recycled.
    let wraps_wal = random.one_in(3);
    FixtureSpec {
        seed,
        options,
        other_keyspace,
        commit_count: 20 + random.below(230) as usize + if wraps_wal { 200 } else { 0 },
        key_count: 10 + random.below(60),
        value_bytes_end: if wraps_wal { 2_000 } else { *random.pick(&[1, 40, 90, 400]) },
        flush_every: if wraps_wal { 30 } else { *random.pick(&[0, 15, 40, 90]) },
        sync_one_in: *random.pick(&[0, 3, 20]),
        earlier_runs: random.below(4) as usize,
        shutdown: *random.pick(&[
            Shutdown::Closed,
            Shutdown::Killed,
            Shutdown::Killed,
            Shutdown::Flushed,
        ]),
    }
}

fn check(
    fixture: &Fixture,
    files: &Files,
    corruption: &Corruption,
    baseline: OpenBaseline,
    random: &mut Random,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let modified: Vec<&str> = fixture
        .files
        .keys()
        .chain(files.keys())
        .map(String::as_str)
        .filter(|name| fixture.files.get(*name) != files.get(*name))
        .collect();
    let modifies_wal = modified.iter().any(|name| is_wal(name));
    let modifies_only_wal = modified.iter().all(|name| is_wal(name));
    let is_expected_error = |error: &Error| match error {
        Error::NotADatabase { .. } => !files.contains_key(name::CURRENT),
        error => is_corruption_of(error, |name| modified.iter().any(|file| may_blame(file, name))),
    };
    let expectations = Expectations {
        commits_min: if modifies_wal { fixture.synced_commits } else { fixture.commit_count() },
        is_expected_error: &is_expected_error,
        keyspaces: &[0, 1],
        baseline: Some(baseline).filter(|_| modifies_only_wal),
        sample_offset: random.next_u64(),
    };
    let disk = create_disk(files).map_err(|error| error.to_string())?;
    let examination = examine(fixture, &disk, &|| files.clone(), &expectations)?;
    counters.record_checked(1);
    counters.record_fault(corruption.label(), 1);
    match examination {
        Examination::OpenFailed(error) | Examination::CorruptionReported(error) => {
            let names_modified_file = is_corruption_of(&error, |name| modified.contains(&name));
            counters.record("detected", 1);
            let is_in_blob_file = is_corruption_of(&error, |name| name.ends_with(".blob"));
            counters.record("detected_in_blob_files", u64::from(is_in_blob_file));
            counters.record("named_another_file", u64::from(!names_modified_file));
        }
        Examination::Correct(commits) => {
            counters.record("right", 1);
            counters.record("shorter_log", u64::from(commits < fixture.commit_count()));
            if random.one_in(WRITE_AFTER_RECOVERY_ONE_IN) {
                let recovered = fixture
                    .state_after(commits)
                    .ok_or("no expected state exists for the recovered number of commits")?;
                check_write_after_recovery(fixture, &disk, recovered)?;
                counters.record("lived_on", 1);
            }
        }
    }
    Ok(())
}

fn is_wal(name: &str) -> bool {
    name == name::RING || name.ends_with(".wal")
}

/// Returns true if corruption of `modified` may be reported as corruption of `name`. When one file
/// refers to another, the engine cannot know which of the two is wrong.
fn may_blame(modified: &str, name: &str) -> bool {
    let is_metadata = |name: &str| name == name::CURRENT || name.starts_with("MANIFEST-");
    let is_data_file = DataFile::parse(name).is_some();
    modified == name
        || is_wal(modified) && is_wal(name)
        // Stale metadata refers to deleted files and does not match the newer WAL.
        || is_metadata(modified) && (is_metadata(name) || is_wal(name) || is_data_file)
}

/// Checks that data discarded by recovery does not reappear. After one more write and a process
/// crash, the database must hold exactly `recovered` plus that write.
fn check_write_after_recovery(
    fixture: &Fixture,
    disk: &SimDisk,
    recovered: &Contents,
) -> Result<(), TestFailure> {
    let disk = disk.after_kill();
    let with_context = |error: Error| format!("after recovery: {error}");
    let db = open(&disk, &fixture.options).map_err(with_context)?;
    db.put(COMMIT_COUNTER_KEY, b"after").map_err(with_context)?;
    let disk = disk.after_kill();
    drop(db);
    let db = open(&disk, &fixture.options).map_err(with_context)?;
    let actual = contents(&db).map_err(with_context)?;
    let mut expected = recovered.clone();
    expected.insert((0, COMMIT_COUNTER_KEY.to_vec()), b"after".to_vec());
    if actual != expected {
        return Err(
            "the contents are wrong after recovery, one more write and a process crash".to_owned()
        );
    }
    Ok(())
}
