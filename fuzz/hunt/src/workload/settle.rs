//! Checks that a database settles, whatever the shape of its data. Once the load stops:
//!
//! 1. Background work ends, having written at most [`WRITE_FACTOR_MAX`] times the data.
//! 2. The number of files is bounded by the data and the keyspaces, `Stats::disk_bytes` covers the
//!    blocks that they take, and the memory is within its stated bound.
//! 3. A delete is accepted.
//!
//! The same holds after a kill, and after a clean restart.

use super::options::{DIRECTORY, manual_environment};
use super::shape::Shape;
use crate::runner::{Counters, Random, TestFailure};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::disk_blocks::allocated_bytes;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{Clock, Db, Environment, Error, ManualClock, Options, Stats};

/// With 7 levels and a fanout of 4, an entry is rewritten about 30 times.
const WRITE_FACTOR_MAX: u64 = 40;
/// Less data counts as this much, because it can grow under other options.
const DATA_BYTES_MIN: u64 = 256 << 10;
/// Moves and drops write no tables, so the steps are bounded too.
const STEP_COUNT_MAX: u64 = 100_000;
/// The time for which the database idles. It covers the TTLs of all suites.
const IDLE_PERIOD: Duration = Duration::from_secs(30);
const IDLE_PERIOD_COUNT: u32 = 6;
/// A keyspace may have this many files for each range between its guard keys, in addition to one
/// for each [`FILE_BYTES_MIN`] of its data. Small files are merged 8 at a time.
const SMALL_FILE_COUNT_MAX: u64 = 16;
/// With fewer keyspaces than this, each may also keep 16 tables in L0, and their blob files.
const CROWD_COUNT: usize = 64;
const LEVEL0_FILE_COUNT_MAX: u64 = 32;
/// With the smallest table size of the suites, smaller files count as small.
const FILE_BYTES_MIN: u64 = 2 << 10;
/// The files other than tables and blob files may take this much more than `Stats` counts.
const UNCOUNTED_BYTES_MAX: u64 = 64 << 10;
/// A delete needs 3 times its size in its share of the reserve, which is at least 64 KiB.
const DELETED_KEY_BYTES_MAX: usize = 16 << 10;
/// Each file may take this much memory beyond the limit, and 2 copies of its first and last key.
/// See `Options::memory_limit`.
const FILE_METADATA_BYTES: usize = 1 << 10;

/// Opens the database on `disk`, adds a load of a random shape that writes about `load_bytes` or
/// fills the volume, and checks that the database settles.
///
/// # Errors
/// Fails with the shape and the first violation.
pub fn check_settling(
    disk: &SimDisk,
    options: &Options,
    (seed, load_bytes): (u64, u64),
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let mut random = Random::scrambled(seed.rotate_left(32));
    let shape = Shape::random(&mut random, load_bytes);
    let (options, clock) = (shape.options(options), Arc::new(ManualClock::default()));
    let open = |disk: &SimDisk| {
        let clock = Arc::clone(&clock) as Arc<dyn Clock>;
        let environment = Environment { clock, ..manual_environment(disk) };
        Db::open_in(environment, DIRECTORY, options.clone())
            .map_err(|error| format!("open: {error}"))
    };
    let mut run = || -> Result<(), TestFailure> {
        let mut disk = disk.after_kill();
        let mut db = open(&disk)?;
        let written = shape.write(&db, &mut random).map_err(|error| format!("load: {error}"))?;
        counters.record("shapes_that_filled", u64::from(!db.health().accepts_writes()));
        for stage in ["the load", "a kill", "a restart"] {
            match stage {
                "a kill" => disk = disk.after_kill(),
                "a restart" => {
                    let description = describe(&db, &disk);
                    db.clone().close().map_err(|error| format!("close: {error}\n{description}"))?;
                }
                // The kill then interrupts the work.
                _ if random.one_in(2) => continue,
                _ => {}
            }
            if stage != "the load" {
                db = open(&disk)?;
            }
            let with_context =
                |failure| format!("after {stage}: {failure}\n{}", describe(&db, &disk));
            settle(&db, &clock, counters).map_err(with_context)?;
            check_resources(&db, &disk, shape.key_bytes).map_err(with_context)?;
            db.delete(&vec![b'x'; shape.key_bytes.min(DELETED_KEY_BYTES_MAX)])
                .map_err(|error| with_context(format!("delete: {error}")))?;
        }
        shape.check(&db, &written)
    };
    run().map_err(|failure| format!("settling: {failure}\n{shape:?}"))
}

/// Returns the use of the disk, and the statistics without most of the keyspaces.
fn describe(db: &Db, disk: &SimDisk) -> String {
    let mut kinds: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for (name, bytes) in file_sizes(disk).unwrap_or_default() {
        let kind = kinds.entry(name.replace(|it: char| it.is_ascii_digit(), "")).or_default();
        *kind = (kind.0 + 1, kind.1 + bytes);
    }
    let (free_bytes, stats) = (disk.free_bytes(Path::new(DIRECTORY)).ok(), db.stats().to_string());
    let stats = stats.lines().take(24).collect::<Vec<_>>().join("\n");
    format!("files and bytes {kinds:?}, {free_bytes:?} free, {:?}\n{stats}", db.health())
}

fn file_sizes(disk: &SimDisk) -> io::Result<Vec<(String, u64)>> {
    let directory = Path::new(DIRECTORY);
    let with_size = |name: String| {
        let size = disk.open(&directory.join(&name), OpenMode::READ)?.size()?;
        Ok((name, size))
    };
    disk.list(directory)?.into_iter().map(with_size).collect()
}

/// Runs the background work of an idle database until it has ended.
fn settle(db: &Db, clock: &ManualClock, counters: &mut Counters) -> Result<(), TestFailure> {
    let written_bytes = |stats: &Stats| stats.compaction_write_bytes + stats.flush_bytes;
    let before = db.stats();
    let levels = before.keyspaces.iter().flat_map(|keyspace| &keyspace.levels);
    let table_bytes: u64 = levels.map(|level| level.bytes).sum();
    let data_bytes = (table_bytes + before.memtable_bytes).max(DATA_BYTES_MIN);
    let mut step_count = 0;
    for period in 0..=IDLE_PERIOD_COUNT {
        clock.sleep(IDLE_PERIOD);
        let period_start = written_bytes(&db.stats());
        loop {
            match db.step() {
                Ok(true) => step_count += 1,
                Ok(false) | Err(Error::NoSpace { .. }) => break,
                Err(error) => return Err(format!("background work: {error}")),
            }
            // The statistics take time in proportion to the keyspaces.
            if step_count % (1 + before.keyspaces.len() as u64) == 0 {
                let bytes = written_bytes(&db.stats()) - written_bytes(&before);
                if bytes > WRITE_FACTOR_MAX * data_bytes || step_count > STEP_COUNT_MAX {
                    return Err(format!(
                        "{step_count} steps have written {bytes} bytes, without end"
                    ));
                }
            }
        }
        if period == IDLE_PERIOD_COUNT && written_bytes(&db.stats()) > period_start {
            return Err("an idle database keeps writing tables".to_owned());
        }
    }
    let bytes = written_bytes(&db.stats()) - written_bytes(&before);
    counters.record_max("max_settling_percent", bytes * 100 / data_bytes);
    Ok(())
}

fn check_resources(db: &Db, disk: &SimDisk, key_bytes: usize) -> Result<(), TestFailure> {
    let stats = db.stats();
    for keyspace in &stats.keyspaces {
        let guard_count = db.keyspace(&keyspace.name).map_or(0, |it| it.guard_keys().len()) as u64;
        let file_count =
            keyspace.blob_files + keyspace.levels.iter().map(|it| it.files).sum::<u64>();
        let bytes =
            keyspace.blob_garbage_bytes + keyspace.levels.iter().map(|it| it.bytes).sum::<u64>();
        let level0_count =
            if stats.keyspaces.len() < CROWD_COUNT { LEVEL0_FILE_COUNT_MAX } else { 0 };
        if file_count
            > (level0_count + SMALL_FILE_COUNT_MAX) * (1 + guard_count) + bytes / FILE_BYTES_MIN
        {
            return Err(format!("{:?} has {bytes} bytes in {file_count} files", keyspace.name));
        }
    }
    let sizes = file_sizes(disk).map_err(|error| format!("cannot measure the files: {error}"))?;
    let metadata_bytes = (sizes.len() * (FILE_METADATA_BYTES + 4 * key_bytes)) as u64;
    let bytes: u64 = sizes.into_iter().map(|(_, bytes)| allocated_bytes(bytes)).sum();
    if bytes > stats.disk_bytes + UNCOUNTED_BYTES_MAX {
        return Err(format!(
            "the files take {bytes} bytes, but disk_bytes is {}",
            stats.disk_bytes
        ));
    }
    if stats.memory_used > stats.memory_limit + metadata_bytes {
        return Err(format!("{} bytes of memory are in use, above the limit", stats.memory_used));
    }
    Ok(())
}
