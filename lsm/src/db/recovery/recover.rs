//! Recovers the WAL: into tables and a new manifest for a writable database, or into memtables only
//! for a read-only one.

use crate::base::clock::Clock;
use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::limits::NUMBER_SHARE_MAX;
use crate::base::options::{Options, WRITE_BUFFER_BYTES_MIN};
use crate::base::planted::{Bug, planted};
use crate::base::sync::atomic::Ordering;
use crate::db::observability::span;
use crate::db::recovery::orphaned_files::{
    change_files, remove_changes_after, remove_strays, remove_unfinished_tables,
};
use crate::db::recovery::replay::{Replay, SEQUENCE_JUMP, followed};
use crate::db::state::{Buffer, Kept, look_at_files};
use crate::file::name::{self, FileKind};
use crate::file::wal::{self, LogStart, Recovered, Wal, WalOptions};
use crate::format::edit::LogMark;
use crate::format::log::LSN_MAX;
use crate::io::Disk;
use crate::io::empty::EmptyDisk;
use crate::job::output::{JobContext, remove_all};
use crate::mem::arena::ArenaPool;
use crate::mem::generation::Generation;
use crate::version::set::VersionSet;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The result of recovery: the state that the open database starts with.
pub(crate) struct Started {
    pub(crate) wal: Wal,
    pub(crate) ring_bytes: u64,
    pub(crate) epoch: u64,
    pub(crate) sequence: SequenceNumber,
    /// The number of commits replayed from the WAL.
    pub(crate) records: u64,
    /// Replayed generations that were not flushed to tables, newest first.
    pub(crate) frozen: Vec<Arc<Generation>>,
}

/// Flushes the contents of the old WAL to tables, switches to a new manifest and creates a new WAL.
pub(crate) fn recover(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &mut VersionSet,
    is_new: bool,
    clock: &Arc<dyn Clock>,
) -> Result<Started> {
    let (disk, directory) = (&jobs.disk, &jobs.directory);
    // Every file that existed before this attempt has a number up to this one.
    let highest = jobs.next_file.load(Ordering::Relaxed) - 1;
    // Remove the change files of interrupted flushes before this recovery writes its own.
    let counted = versions.changes();
    remove_changes_after(disk, directory, counted)?;
    let bring_up = |versions: &mut VersionSet| {
        put_log_into_tables(jobs, arenas, options, versions, is_new)
            .inspect_err(|error| remove_attempt(error, disk, directory, highest, counted))
    };
    let InForce { manifest, start, sequence, slots, records } = match bring_up(versions) {
        Err(error @ Error::NoSpace { .. }) => {
            // Free the ballast and any unfinished tables, then retry once.
            let had_ballast = disk.remove(&directory.join(name::BALLAST)).is_ok();
            let had_orphans = !is_new && remove_unfinished_tables(disk, directory)?;
            if !had_ballast && !had_orphans {
                return Err(error);
            }
            bring_up(versions)?
        }
        other => other?,
    };
    let wal_options = WalOptions::for_write_buffer(options.write_buffer_bytes(), Arc::clone(clock));
    let ring_bytes = wal_options.ring_bytes;
    // Do this before creating the WAL, so that repeated failed opens do not accumulate files.
    remove_strays(disk, directory, versions, manifest)?;
    if options.change_log_bytes == 0 {
        // The change log is disabled, so existing change files would lack the commits of this run.
        remove_changes_after(disk, directory, 0)?;
    }
    let wal = Wal::create(disk, directory, wal_options, start, &slots)?;
    Ok(Started { wal, ring_bytes, epoch: start.epoch, sequence, records, frozen: Vec::new() })
}

/// Returns the live change files (those that the manifest covers), after removing corrupt ones.
pub(crate) fn intact_change_files(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    versions: &VersionSet,
) -> Result<BTreeMap<SequenceNumber, Kept>> {
    let firsts = change_files(disk, directory)?;
    let files = look_at_files(disk, directory, &firsts, versions.changes())?;
    let damaged = files.damaged.iter().map(|first| name::changes(directory, *first));
    remove_all(&**disk, &damaged.collect::<Vec<_>>());
    Ok(files.kept)
}

/// Replays the WAL into memtables that are never flushed, without modifying any file. The returned
/// WAL is an in-memory placeholder that is never written.
pub(crate) fn read_log(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &VersionSet,
    clock: &Arc<dyn Clock>,
) -> Result<Started> {
    let mut replay = Replay::new(jobs, arenas, options.write_buffer_bytes() as usize, versions);
    replay.kept_bytes_max = Some(options.memory_limit);
    let LogMark { epoch, lsn } = versions.log();
    let apply = &mut |sequence, count, batch: &[u8]| replay.apply(sequence, count, batch);
    let start = LogStart { epoch, lsn };
    wal::recover(&jobs.disk, &jobs.directory, start, versions.promised(), apply)?;
    let (records, last) = (replay.records, replay.last_sequence);
    let frozen = replay.kept()?;
    let scratch: Arc<dyn Disk> = Arc::new(EmptyDisk);
    let wal_options = WalOptions::for_write_buffer(WRITE_BUFFER_BYTES_MIN, Arc::clone(clock));
    let (ring_bytes, place) = (wal_options.ring_bytes, Path::new("/"));
    let wal = Wal::create(&scratch, place, wal_options, LogStart { epoch: 1, lsn: 0 }, &[])?;
    let sequence = last.max(versions.last_sequence());
    Ok(Started { wal, ring_bytes, epoch, sequence, records, frozen })
}

/// The state of the database after recovery has switched to the new manifest.
struct InForce {
    manifest: FileNumber,
    /// The start position of the new WAL.
    start: LogStart,
    sequence: SequenceNumber,
    /// The segment slots of the old WAL, which the new WAL reuses.
    slots: Vec<u64>,
    /// The number of commits replayed from the old WAL.
    records: u64,
}

/// Flushes the contents of the WAL to tables, and switches to a new manifest that lists them.
fn put_log_into_tables(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &mut VersionSet,
    is_new: bool,
) -> Result<InForce> {
    let _span = span!("recovery");
    let (disk, directory) = (&jobs.disk, &jobs.directory);
    let mut replay = Replay::new(jobs, arenas, options.write_buffer_bytes() as usize, versions);
    replay.changes = (options.change_log_bytes > 0).then(Buffer::default);
    if replay.changes.is_some() {
        replay.followed = followed(disk, directory, versions, is_new)?;
    }
    replay.jump = match replay.changes.is_some() || versions.changes() > 0 {
        // A new database has not published any changes. Skipping 1 number writes a change file, so
        // the manifest records from its first edit that the change log is in use.
        true if is_new => 1,
        // Skip even if the change log is now disabled. This run must not reuse sequence numbers
        // that the previous run delivered to a change feed.
        true => SEQUENCE_JUMP,
        false => 0,
    };
    let log = versions.log();
    let recovered = if is_new {
        Recovered::default()
    } else {
        let start = LogStart { epoch: log.epoch, lsn: log.lsn };
        let apply = &mut |sequence, count, batch: &[u8]| replay.apply(sequence, count, batch);
        wal::recover(disk, directory, start, versions.promised(), apply)?
    };
    if recovered.max_lsn > LSN_MAX / NUMBER_SHARE_MAX {
        let detail = format!("the WAL ends at LSN {}, which is implausibly large", recovered.max_lsn);
        return Err(Error::corruption(directory, 0, detail));
    }
    let records = replay.records;
    let mut edit = replay.finish(versions.last_sequence())?;
    if planted(Bug::StraysRemovedEarly) {
        remove_strays(disk, directory, versions, FileNumber(0))?;
    }
    let sequence = edit.last_sequence.unwrap_or(0).max(versions.last_sequence());
    let start = LogStart { epoch: log.epoch + 1, lsn: recovered.max_lsn.max(log.lsn) };
    let again = planted(Bug::EpochNotRaised) && !is_new;
    let start = if again { LogStart { epoch: log.epoch, lsn: log.lsn } } else { start };
    edit.log = Some(LogMark { epoch: start.epoch, lsn: start.lsn });
    edit.last_sequence = Some(sequence);
    if options.change_log_bytes == 0 && versions.changes() > 0 {
        // The change log ends here. Advance the manifest's change log position, so that no leftover
        // change file appears to extend to the latest commit.
        edit.changes = Some(sequence);
    }
    versions.tidy_ranges(&[]);
    let manifest = jobs.new_file();
    edit.next_file = Some(jobs.next_file.load(Ordering::Relaxed));
    versions.rewrite(manifest, &edit)?;
    Ok(InForce { manifest, start, sequence, slots: recovered.slots, records })
}

/// Removes the files that a recovery attempt created before the disk filled up, to free their
/// space. Does nothing for other errors, because the next open removes those files as orphans.
fn remove_attempt(
    error: &Error,
    disk: &Arc<dyn Disk>,
    directory: &Path,
    highest: u64,
    changes: SequenceNumber,
) {
    // `NoSpace` guarantees that the old manifest is still current. See `ManifestWriter::create`.
    let Error::NoSpace { .. } = error else { return };
    let made = |name: &&String| match name::parse(name) {
        Some(FileKind::Table(number) | FileKind::Manifest(number)) => number.0 > highest,
        Some(FileKind::Changes(first)) => first > changes,
        Some(FileKind::Temporary) => true,
        _ => false,
    };
    // If listing fails, the files remain until the next open.
    let names = disk.list(directory).unwrap_or_default();
    let paths: Vec<PathBuf> = names.iter().filter(made).map(|name| directory.join(name)).collect();
    remove_all(&**disk, &paths);
}
