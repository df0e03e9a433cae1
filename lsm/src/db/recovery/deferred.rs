//! Deferred recovery: opens a database when the disk is too full to run recovery.
//!
//! Recovery flushes the WAL's contents to tables and starts a new manifest. Without space for that,
//! the WAL is replayed into memory as for a read-only open, and the database starts in the NoSpace
//! state. When space becomes available, the ordinary recovery runs on the same files, and its
//! tables replace the memtables. A crash at any point is therefore equivalent to a crash before or
//! during an ordinary recovery.

use crate::base::clock::Clock;
use crate::base::error::{Error, IoContext, Result};
use crate::base::options::Options;
use crate::db::observability::TimedOperation;
use crate::db::recovery::recover::{
    RecoveredState, intact_change_files, recover, replay_into_memory,
};
use crate::db::state::Ballast;
use crate::db::state::DbInner;
use crate::file::name::{self, FileKind};
use crate::file::wal::WalOptions;
use crate::io::{Disk, OpenMode};
use crate::job::output::JobContext;
use crate::mem::arena::ArenaPool;
use crate::version::read_state::ReadState;
use crate::version::set::VersionSet;
use std::path::Path;
use std::sync::Arc;

/// Replays the WAL into memory. `no_space_path` is the file that recovery could not write.
pub(crate) fn start(
    jobs: &JobContext,
    arenas: &Arc<ArenaPool>,
    options: &Options,
    versions: &VersionSet,
    clock: &Arc<dyn Clock>,
    no_space_path: &Path,
) -> Result<RecoveredState> {
    sync_existing_files(&*jobs.disk, &jobs.directory)?;
    let mut state = match replay_into_memory(jobs, arenas, options, versions, clock) {
        // The WAL does not fit in memory either.
        Err(Error::InvalidOption { .. }) => {
            return Err(Error::NoSpace { path: no_space_path.into() });
        }
        state => state?,
    };
    // Report the ring buffer size and the epoch of the WAL that recovery will create later.
    let wal_options = WalOptions::for_write_buffer(options.write_buffer_bytes(), Arc::clone(clock));
    state.ring_bytes = wal_options.ring_bytes;
    state.epoch += 1;
    Ok(state)
}

/// Syncs data that a killed process left in the page cache. As after an ordinary recovery, a power
/// failure then cannot lose anything that a reader has seen.
fn sync_existing_files(disk: &dyn Disk, directory: &Path) -> Result<()> {
    let check_sync = |path: &Path, result: std::io::Result<()>| {
        match result.context("sync", path) {
            // Some file systems need space to sync. Only unsynced writes are at risk then.
            Err(Error::NoSpace { .. }) => Ok(()),
            result => result,
        }
    };
    let names = disk.list(directory).context("list", directory)?;
    for entry in names {
        if let Some(FileKind::Wal(_) | FileKind::Ring | FileKind::Manifest(_)) = name::parse(&entry)
        {
            let path = directory.join(entry);
            let mode = OpenMode { write: true, ..OpenMode::READ };
            check_sync(&path, disk.open(&path, mode).and_then(|file| file.sync_data()))?;
        }
    }
    check_sync(directory, disk.sync_directory(directory))
}

impl DbInner {
    /// Returns the free space, in bytes, that is required before a deferred recovery is attempted.
    fn deferred_recovery_bytes(&self) -> u64 {
        let replayed_bytes: u64 =
            self.current.state().generations().map(|generation| generation.data_bytes()).sum();
        let copy_count = if self.change_log.is_some() { 2 } else { 1 };
        let memtable_bytes = self.options.write_buffer_bytes().min(self.assess_space().step_bytes);
        replayed_bytes * copy_count + memtable_bytes.min(1 << 20)
    }

    /// Runs the deferred recovery, unless another thread already has. Gets and cursors keep working
    /// while it runs. Calls that list keyspaces or report statistics wait for it.
    ///
    /// # Errors
    /// After [`Error::NoSpace`], the recovery can be retried. Any other error poisons the database.
    fn complete_recovery(&self) -> Result<()> {
        let mut commit = self.commit.lock();
        self.health.check_open()?;
        if let Some(error) = self.health.failure() {
            return Err(error);
        }
        if !self.health.is_recovery_deferred() {
            return Ok(());
        }
        let mut versions = self.versions.lock();
        let clock = &self.environment.clock;
        let recovery_result = self.replace_active(&mut commit, 0).and_then(|()| {
            let state =
                recover(&self.jobs, &self.arenas, &self.options, &mut versions, false, clock)?;
            if let Some(change_log) = &self.change_log {
                let files = intact_change_files(&self.jobs.disk, &self.directory, &versions)?;
                change_log.set_files(files);
            }
            Ok(state)
        });
        let RecoveredState { wal, epoch, last_sequence, .. } =
            recovery_result.map_err(|error| match error {
                // The new manifest is already current, so the recovery cannot be repeated.
                Error::NoSpace { path } if versions.manifest_number().is_some() => {
                    let source = Arc::new(std::io::ErrorKind::StorageFull.into());
                    self.health.poison(Error::Io { operation: "recover", path, source })
                }
                error => self.health.poison(error),
            })?;
        assert_eq!(epoch, self.epoch, "recovery must increase the WAL epoch by exactly 1");
        self.histograms
            .iter()
            .for_each(|histograms| wal.time_syncs(histograms.get(TimedOperation::WalSync)));
        self.wal.recovered.get_or_init(|| wal);
        // Every existing snapshot sees exactly the recovered state, so none needs an older version.
        self.update_data_size(&versions);
        let keyspace_versions = versions.versions();
        self.current.update(|read_state| ReadState {
            frozen: Vec::new(),
            versions: keyspace_versions,
            ..read_state.clone()
        });
        (commit.last_sequence, commit.active_base_sequence) = (last_sequence, last_sequence);
        self.current.publish(last_sequence);
        self.update_write_throttle(&versions);
        self.health.end_deferred_recovery();
        Ok(())
    }

    /// Leaves the NoSpace state if writes and the ballast (a reserve file) have room, first
    /// completing any deferred recovery. Returns true if the database accepts writes again.
    pub(crate) fn try_resume(&self) -> bool {
        if !self.health.is_disk_full() {
            return false;
        }
        let free_bytes = || self.environment.disk.free_bytes(&self.directory);
        if self.health.is_recovery_deferred() {
            // If the free space is unknown, only an attempt can tell.
            if free_bytes().is_ok_and(|bytes| bytes < self.deferred_recovery_bytes()) {
                return false;
            }
            // The error is recorded in the health state, which reports it to writers.
            if self.complete_recovery().is_err() {
                self.notify_health_error();
                return false;
            }
        }
        let space = self.assess_space();
        let ballast_bytes = Ballast::size_for(&space, 0).max(self.ballast.bytes());
        if space.capacity.is_below(
            space.resume_bytes() + ballast_bytes - self.ballast.bytes().min(ballast_bytes),
        ) {
            return false;
        }
        self.ballast.resize(ballast_bytes);
        self.health.clear_no_space();
        self.notify_disk_has_space(free_bytes().unwrap_or(0));
        self.schedule.wake();
        true
    }
}
