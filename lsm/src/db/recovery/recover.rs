//! Recovers the WAL: into tables and a new manifest for a writable database, or into memtables only
//! for a read-only one.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::clock::Clock;
use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::limits::NUMBER_SHARE_MAX;
use crate::base::options::{Options, WRITE_BUFFER_BYTES_MIN};
use crate::base::planted::{Bug, planted};
use crate::base::sync::atomic::Ordering;
use crate::db::observability::span;
use crate::db::recovery::orphaned_files::{
    list_change_files, remove_change_files_after, remove_matching, remove_orphaned_files,
    remove_unfinished_tables,
};
use crate::db::recovery::replay::{DeferredState, Replay, SEQUENCE_SKIP, logged_through};
use crate::db::state::{ChangeBuffer, ChangeFileInfo, scan_change_files};
use crate::file::name::{self, FileKind};
use crate::file::wal::{self, Recovered, Wal, WalOptions, WalStart};
use crate::format::log::{LSN_MAX, WAL_HEADER_BYTES};
use crate::io::empty::EmptyDisk;
use crate::io::{Disk, OpenMode};
use crate::job::output::{JobContext, remove_files};
use crate::job::space;
use crate::mem::arena::ArenaPool;
use crate::mem::generation::Generation;
use crate::version::set::VersionSet;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The result of recovery: the state that the open database starts with.
pub(crate) struct RecoveredState {
    pub(crate) wal: Wal,
    pub(crate) ring_bytes: u64,
    pub(crate) epoch: u64,
    pub(crate) last_sequence: SequenceNumber,
    /// The number of commits replayed from the WAL.
    pub(crate) replayed_records: u64,
    /// Replayed generations (sets of memtables) that were not flushed to tables, newest first.
    pub(crate) frozen: Vec<Arc<Generation>>,
}

impl RecoveredState {
    /// Returns the state of a database that accepts no writes. Its WAL is an in-memory placeholder.
    pub(crate) fn in_memory(
        epoch: u64,
        last_sequence: SequenceNumber,
        replayed_records: u64,
        frozen: Vec<Arc<Generation>>,
        clock: &Arc<dyn Clock>,
    ) -> Result<RecoveredState> {
        let empty_disk: Arc<dyn Disk> = Arc::new(EmptyDisk);
        let wal_options = WalOptions::for_write_buffer(WRITE_BUFFER_BYTES_MIN, Arc::clone(clock));
        let (ring_bytes, root) = (wal_options.ring_bytes, Path::new("/"));
        let wal = Wal::create(&empty_disk, root, wal_options, WalStart { epoch: 1, lsn: 0 }, &[])?;
        Ok(RecoveredState { wal, ring_bytes, epoch, last_sequence, replayed_records, frozen })
    }
}

/// Flushes the contents of the old WAL to tables, switches to a new manifest and creates a new WAL.
pub(crate) fn recover(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &mut VersionSet,
    is_new: bool,
    deferred: &DeferredState,
    clock: &Arc<dyn Clock>,
) -> Result<RecoveredState> {
    let (disk, directory) = (&jobs.disk, &jobs.directory);
    // If the manifest was resumed, the orphans are gone, and readers may still use dropped tables.
    let resumed_manifest = versions.manifest_number();
    // Every file that existed before this attempt has a number up to this one.
    let highest_file_number = jobs.next_file_number.load(Ordering::Relaxed) - 1;
    // Remove the change files of interrupted flushes before this recovery writes its own.
    let live_through = versions.change_log_sequence();
    remove_change_files_after(disk, directory, live_through)?;
    let attempt = |versions: &mut VersionSet| {
        replay_into_tables(jobs, arenas, options, versions, is_new, deferred).inspect_err(|error| {
            clean_up_failed_attempt(error, disk, directory, highest_file_number, live_through)
        })
    };
    let ReplayResult { manifest_number, wal_start, last_sequence, wal_slots, replayed_records } =
        match attempt(versions) {
            Err(error @ Error::NoSpace { .. }) => {
                // Delete the ballast (a reserve file) and any unfinished tables, then retry once.
                let had_ballast = disk.remove(&directory.join(name::BALLAST)).is_ok();
                let had_orphans = !is_new
                    && resumed_manifest.is_none()
                    && remove_unfinished_tables(disk, directory)?;
                if !had_ballast && !had_orphans {
                    return Err(error);
                }
                attempt(versions)?
            }
            other => other?,
        };

    // Do this before creating the WAL, so that repeated failed opens do not accumulate files.
    match resumed_manifest {
        Some(number) => remove_files(&**disk, &name::manifest_files(directory, number)),
        None => remove_orphaned_files(disk, directory, versions, manifest_number)?,
    }
    versions.sync_mirror();
    if options.change_log_bytes == 0 {
        // The change log is disabled, so existing change files would lack the commits of this run.
        remove_change_files_after(disk, directory, 0)?;
    }
    let wal_options = wal_options(jobs, options, versions, clock);
    let (ring_bytes, epoch) = (wal_options.ring_bytes, wal_start.epoch);
    let wal = Wal::create(disk, directory, wal_options, wal_start, &wal_slots)?;
    Ok(RecoveredState { wal, ring_bytes, epoch, last_sequence, replayed_records, frozen: vec![] })
}

/// Returns the options of a new WAL, whose ring buffer is smaller on a small disk. The old WAL must
/// be obsolete.
fn wal_options(
    jobs: &JobContext,
    options: &Options,
    versions: &VersionSet,
    clock: &Arc<dyn Clock>,
) -> WalOptions {
    let data_bytes: u64 = versions.keyspaces().iter().map(|state| state.version.bytes()).sum();
    let free_bytes = jobs.disk.free_bytes(&jobs.directory).unwrap_or(u64::MAX);
    let capacity_bytes =
        data_bytes.saturating_add(free_bytes).min(options.disk_quota.unwrap_or(u64::MAX));
    let usual = WalOptions::for_write_buffer(options.write_buffer_bytes(), Arc::clone(clock));
    let scaled = usual.with_ring_bytes_max(space::step_bytes(capacity_bytes) / 2);
    // An existing file would keep its larger size. If it were removed, other programs could take
    // its space.
    let (path, size) =
        (jobs.directory.join(name::RING), WAL_HEADER_BYTES as u64 + scaled.ring_bytes);
    let file = jobs.disk.open(&path, OpenMode { write: true, ..OpenMode::READ });
    let _best_effort = file.and_then(|file| file.set_size(file.size()?.min(size)));
    scaled
}

/// Returns the live change files (those that the manifest covers), after removing corrupt ones.
pub(crate) fn intact_change_files(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    versions: &VersionSet,
) -> Result<BTreeMap<SequenceNumber, ChangeFileInfo>> {
    let first_sequences = list_change_files(disk, directory)?;
    let files =
        scan_change_files(disk, directory, &first_sequences, versions.change_log_sequence())?;
    let corrupt_paths =
        files.corrupt.iter().map(|first_sequence| name::changes(directory, *first_sequence));
    remove_files(&**disk, &corrupt_paths.collect::<Vec<_>>());
    Ok(files.live)
}

/// Replays the WAL into memtables that are never flushed, without modifying any file.
pub(crate) fn replay_into_memory(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &VersionSet,
    clock: &Arc<dyn Clock>,
) -> Result<(RecoveredState, Recovered)> {
    let mut replay = Replay::new(jobs, arenas, options.write_buffer_bytes() as usize, versions);
    replay.in_memory_bytes_max = Some(options.own_memory_limit());
    let apply = &mut |sequence, count, batch: &[u8]| replay.apply(sequence, count, batch);
    let start = versions.wal_start();
    let recovered =
        wal::recover(&jobs.disk, &jobs.directory, start, versions.durable_lsn(), apply)?;
    add_time_marks(versions, &recovered);
    let (replayed_records, last_replayed) = (replay.replayed_records, replay.last_sequence);
    let frozen = replay.in_memory_generations()?;
    let last_sequence = last_replayed.max(versions.last_sequence());
    versions.timeline().add_mark_now(last_sequence);
    let state =
        RecoveredState::in_memory(start.epoch, last_sequence, replayed_records, frozen, clock)?;
    Ok((state, recovered))
}

/// Passes the times of the replayed commits to the timeline.
fn add_time_marks(versions: &VersionSet, recovered: &Recovered) {
    for mark in &recovered.time_marks {
        versions.timeline().add_wal_mark(mark.millis, mark.sequence);
    }
}

/// The state of the database after recovery has switched to the new manifest.
struct ReplayResult {
    manifest_number: FileNumber,
    /// The start position of the new WAL.
    wal_start: WalStart,
    last_sequence: SequenceNumber,
    /// The segment slots of the old WAL, which the new WAL reuses.
    wal_slots: Vec<u64>,
    /// The number of commits replayed from the old WAL.
    replayed_records: u64,
}

/// Flushes the contents of the WAL to tables, and switches to a new manifest that lists them.
fn replay_into_tables(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &mut VersionSet,
    is_new: bool,
    deferred: &DeferredState,
) -> Result<ReplayResult> {
    let _span = span!("recovery");
    let (disk, directory) = (&jobs.disk, &jobs.directory);
    let mut replay = Replay::new(jobs, arenas, options.write_buffer_bytes() as usize, versions);
    replay.change_buffer = (options.change_log_bytes > 0).then(ChangeBuffer::default);
    if replay.change_buffer.is_some() {
        replay.logged_through = logged_through(disk, directory, versions, is_new)?;
    }
    replay.continue_from(deferred);
    replay.change_bytes_max = options.change_log_bytes;
    replay.sequence_skip = sequence_skip(options, versions, is_new);
    let old_start = versions.wal_start();
    let recovered = if is_new {
        Recovered::default()
    } else {
        let apply = &mut |sequence, count, batch: &[u8]| replay.apply(sequence, count, batch);
        wal::recover(disk, directory, old_start, versions.durable_lsn(), apply)?
    };
    if recovered.max_lsn > LSN_MAX / NUMBER_SHARE_MAX {
        let detail =
            format!("the WAL ends at LSN {}, which is implausibly large", recovered.max_lsn);
        return Err(Error::corruption(directory, 0, detail));
    }
    add_time_marks(versions, &recovered);
    let replayed_records = replay.replayed_records;
    let mut edit = replay.finish(versions.last_sequence())?;
    if planted(Bug::ObsoleteFilesRemovedEarly) {
        remove_orphaned_files(disk, directory, versions, FileNumber(0))?;
    }
    let last_sequence = edit.last_sequence.unwrap_or(0).max(versions.last_sequence());
    let start = WalStart { epoch: old_start.epoch + 1, lsn: recovered.max_lsn.max(old_start.lsn) };
    let reuse_epoch = planted(Bug::WalEpochReused) && !is_new;
    let wal_start = if reuse_epoch { old_start } else { start };
    edit.format_version = options.format_version.or(is_new.then_some(FormatVersion::NEWEST));
    edit.wal_start = Some(wal_start);
    edit.last_sequence = Some(last_sequence);
    if options.change_log_bytes == 0 && versions.change_log_sequence() > 0 {
        // The change log ends here. Advance the manifest's change log position, so that no leftover
        // change file appears to extend to the latest commit.
        edit.valid_changes_sequence = Some(last_sequence);
    }
    versions.prune_range_tombstones(&[]);
    let manifest_number = jobs.new_file_number();
    edit.next_file_number = Some(jobs.next_file_number.load(Ordering::Relaxed));
    versions.rewrite(manifest_number, &edit)?;
    *jobs.format_version.lock() = versions.format_version();
    let wal_slots = recovered.slots;
    Ok(ReplayResult { manifest_number, wal_start, last_sequence, wal_slots, replayed_records })
}

/// Returns the number of sequence numbers that an open leaves unused.
pub(super) fn sequence_skip(options: &Options, versions: &VersionSet, is_new: bool) -> u64 {
    match options.change_log_bytes > 0 || versions.change_log_sequence() > 0 {
        // A new database has not published any changes. Skipping 1 number writes a change file, so
        // the manifest records from its first edit that the change log is in use.
        true if is_new => 1,
        // Skip even if the change log is now disabled. This run must not reuse sequence numbers
        // that the previous run delivered to a change feed.
        true => SEQUENCE_SKIP,
        false => 0,
    }
}

/// Removes the files that a recovery attempt created before the disk filled up, to free their
/// space. Does nothing for other errors, because the next open removes those files as orphans.
fn clean_up_failed_attempt(
    error: &Error,
    disk: &Arc<dyn Disk>,
    directory: &Path,
    highest_file_number: u64,
    live_through: SequenceNumber,
) {
    // `NoSpace` guarantees that the old manifest is still current. See `ManifestWriter::create`.
    let Error::NoSpace { .. } = error else { return };
    let is_new_file = |kind| match kind {
        FileKind::Table(number)
        | FileKind::Blob(number)
        | FileKind::Manifest(number)
        | FileKind::Mirror(number) => number.0 > highest_file_number,
        FileKind::Changes(first_sequence) => first_sequence > live_through,
        kind => kind == FileKind::Temporary,
    };
    // If listing fails, the files remain until the next open.
    let _best_effort = remove_matching(disk, directory, &is_new_file);
}
