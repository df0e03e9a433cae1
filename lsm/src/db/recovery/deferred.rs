//! Deferred recovery: opens a database when the disk is too full to run recovery.
//!
//! Recovery flushes the WAL's contents to tables and starts a new manifest. Without space for that,
//! the WAL is replayed into memory as for a read-only open, and the database starts in the NoSpace
//! state. When space becomes available, the ordinary recovery runs on the same files, and its
//! tables replace the memtables. A crash at any point is therefore equivalent to a crash before or
//! during an ordinary recovery.
//!
//! Meanwhile, the database can free its own space. Deletes continue the old WAL, and drops of
//! keyspaces and of deleted tables continue the old manifest, both in space that is allocated.

use crate::base::clock::Clock;
use crate::base::error::{Error, IoContext, Result};
use crate::base::options::Options;
use crate::db::observability::TimedOperation;
use crate::db::recovery::orphaned_files::remove_orphaned_files;
use crate::db::recovery::recover::{
    RecoveredState, intact_change_files, recover, replay_into_memory, sequence_skip,
};
use crate::db::recovery::replay::DeferredState;
use crate::db::state::{Ballast, CommitState, Conditions, DbInner, Health};
use crate::file::name::{self, FileKind};
use crate::file::wal::{Wal, WalOptions};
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
    versions: &mut VersionSet,
    clock: &Arc<dyn Clock>,
    no_space_path: &Path,
) -> Result<(RecoveredState, Health)> {
    let (disk, directory) = (&jobs.disk, &jobs.directory);
    let is_synced = sync_existing_files(&**disk, directory)?;
    let (mut state, recovered) = match replay_into_memory(jobs, arenas, options, versions, clock) {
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
    state.last_sequence += sequence_skip(options, versions, false);

    // A copy-on-write file system needs space even to overwrite.
    let mut resume = || {
        let Some(manifest) = versions.resume()? else { return Ok(None) };
        remove_orphaned_files(disk, directory, versions, manifest)?;
        Wal::resume(disk, directory, versions.wal_start(), &recovered, Arc::clone(clock))
    };
    let wal = match is_synced.then(&mut resume) {
        None | Some(Err(Error::NoSpace { .. })) => None,
        Some(result) => result?,
    };
    let health = Health::recovery_deferred(no_space_path, wal.is_some());
    Ok((RecoveredState { wal: wal.unwrap_or(state.wal), ..state }, health))
}

/// Syncs data that a killed process left in the page cache. As after an ordinary recovery, a power
/// failure then cannot lose anything that a reader has seen. Returns false if a sync has failed for
/// lack of space, which some file systems need for it. Only unsynced writes are at risk then. Pages
/// whose earlier sync has failed become durable only when their file is resumed.
fn sync_existing_files(disk: &dyn Disk, directory: &Path) -> Result<bool> {
    let check_sync = |path: &Path, result: std::io::Result<()>| match result.context("sync", path) {
        Err(Error::NoSpace { .. }) => Ok(false),
        result => result.map(|()| true),
    };
    let mut is_synced = true;
    let names = disk.list(directory).context("list", directory)?;
    for entry in names {
        if let Some(FileKind::Wal(_) | FileKind::Ring | FileKind::Manifest(_)) = name::parse(&entry)
        {
            let path = directory.join(entry);
            let mode = OpenMode { write: true, ..OpenMode::READ };
            is_synced &=
                check_sync(&path, disk.open(&path, mode).and_then(|file| file.sync_data()))?;
        }
    }
    Ok(check_sync(directory, disk.sync_directory(directory))? && is_synced)
}

impl DbInner {
    /// Returns the free space, in bytes, with which a deferred recovery is likely to succeed.
    fn deferred_recovery_bytes(&self) -> u64 {
        let read_state = self.current.state_full();
        let memtables = read_state.generations().flat_map(|generation| generation.memtables());
        let live = memtables.filter(|(id, _)| read_state.active.memtable(*id).is_some());
        let replayed_bytes: u64 = live.map(|(_, memtable)| memtable.data_bytes()).sum();
        let change_bytes = replayed_bytes.min(2 * self.options.change_log_bytes);
        let memtable_bytes = self.options.write_buffer_bytes().min(self.assess_space().step_bytes);
        replayed_bytes + change_bytes + memtable_bytes.min(1 << 20)
    }

    fn recovery_conditions(&self) -> Conditions {
        let read_state = self.current.state_full();
        Conditions {
            range_tombstone_bytes: read_state
                .generations()
                .map(|it| it.range_tombstone_bytes())
                .sum(),
            keyspace_count: read_state.active.memtables().count(),
            free_bytes: self.environment.disk.free_bytes(&self.directory).ok(),
        }
    }

    /// Frees the space of deleted data, and runs the deferred recovery if it may have room and no
    /// other thread has run it. Gets and cursors keep working meanwhile. Calls that list keyspaces
    /// or report statistics wait.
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
        // Tables are dropped only for durable deletes. No sync uses the old WAL after this one.
        self.wal.sync(self.wal.appended_lsn()).map_err(|error| self.health.poison(error))?;
        let required_bytes = self.deferred_recovery_bytes();
        let mut versions = self.versions.lock();
        let snapshots = self.snapshots.list();
        let range_tombstones = self.range_tombstones(&versions, &snapshots, 0..=u64::MAX);
        if versions.manifest_number().is_some()
            && commit.failed_attempts.drop != Some(self.recovery_conditions())
        {
            self.drop_deleted_tables(&mut versions, &range_tombstones, self.health.has_resumed_wal)
                .inspect_err(|_| commit.failed_attempts.drop = Some(self.recovery_conditions()))?;
        }
        self.delete_obsolete_tables();
        // After a range delete, the recovery may have much less to write than the WAL holds.
        let conditions = self.recovery_conditions();
        let may_fit = conditions.free_bytes.is_none_or(|bytes| bytes >= required_bytes)
            || conditions.range_tombstone_bytes > 0
                && commit.failed_attempts.recovery != Some(conditions);
        if !may_fit {
            return Err(Error::NoSpace { path: self.directory.clone() });
        }
        let state = DeferredState { snapshots, range_tombstones };
        let result = self.run_recovery(&mut commit, &mut versions, &state);
        result.inspect_err(|_| commit.failed_attempts.recovery = Some(self.recovery_conditions()))
    }

    fn run_recovery(
        &self,
        commit: &mut CommitState,
        versions: &mut VersionSet,
        deferred: &DeferredState,
    ) -> Result<()> {
        let clock = &self.environment.clock;
        let recovery_result = self.new_generation(commit, 0).and_then(|active| {
            let state =
                recover(&self.jobs, &self.arenas, &self.options, versions, false, deferred, clock)?;
            if let Some(change_log) = &self.change_log {
                let files = intact_change_files(&self.jobs.disk, &self.directory, versions)?;
                change_log.reset(files, active.number());
            }
            Ok((state, active))
        });
        let (RecoveredState { wal, epoch, last_sequence, .. }, active) =
            recovery_result.map_err(|error| match error {
                // The new manifest is already current, so the recovery cannot be repeated.
                Error::NoSpace { path } if versions.wal_start().epoch == self.epoch => {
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
        self.update_data_size(versions);
        let keyspace_versions = versions.versions();
        commit.active = Arc::clone(&active);
        self.current.update(|_| ReadState {
            active,
            frozen: Vec::new(),
            versions: keyspace_versions,
        });
        (commit.last_sequence, commit.active_base_sequence) = (last_sequence, last_sequence);
        self.current.publish(last_sequence);
        self.update_write_throttle(versions);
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
        // The error is recorded in the health state, which reports it to writers.
        if self.health.is_recovery_deferred() && self.complete_recovery().is_err() {
            self.notify_health_error();
            return false;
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
