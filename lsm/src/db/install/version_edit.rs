//! Applies a version edit: writes it to the manifest, then publishes the new tables to readers.

use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::SequenceNumber;
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::state::{CommitState, DbInner};
use crate::file::name;
use crate::format::change::FrameKind;
use crate::format::edit::VersionEdit;
use crate::job::output::remove_files;
use crate::version::read_state::{ReadState, Versions};
use crate::version::set::VersionSet;

impl DbInner {
    /// Writes `edit` to the manifest and publishes the read state that `build_read_state` returns.
    /// If the disk is full, removes the tables that the edit adds.
    pub(crate) fn install(
        &self,
        edit: &VersionEdit,
        build_read_state: impl FnOnce(&ReadState, Versions) -> ReadState,
    ) -> Result<()> {
        self.install_locked(&mut self.versions.lock(), edit, build_read_state)
    }

    /// Like `install`, for a caller that already holds the `versions` lock.
    pub(crate) fn install_locked(
        &self,
        versions: &mut VersionSet,
        edit: &VersionEdit,
        build_read_state: impl FnOnce(&ReadState, Versions) -> ReadState,
    ) -> Result<()> {
        // A keyspace may have been dropped while the job ran. Remove it from the edit and delete
        // the tables that were written for it.
        let filtered = versions.without_dropped(edit);
        let (edit, discarded_tables) = match &filtered {
            Some((edit, discarded_tables)) => (edit, &discarded_tables[..]),
            None => (edit, &[][..]),
        };
        remove_files(&*self.environment.disk, discarded_tables);
        let mut apply_result = versions.apply(edit);
        if let Err(Error::NoSpace { .. }) = apply_result {
            // Delete the ballast (a reserve file) to free space, then retry once.
            self.release_ballast();
            apply_result = versions.apply(edit);
        }
        if let Err(error) = apply_result {
            // After any other failure, the manifest may or may not list the new tables. Keep them,
            // and let the next open delete them if they are orphans.
            if matches!(error, Error::NoSpace { .. }) {
                self.remove_new_tables(edit);
            }
            return Err(self.record_failure(error));
        }
        // Treat the current sequence number as a snapshot too. The edit may add range tombstones
        // that are not visible yet, and they must not replace visible ones.
        let mut read_sequences = self.snapshots.list();
        read_sequences.push(self.current.visible_sequence());
        read_sequences.dedup();
        versions.prune_range_tombstones(&read_sequences);
        self.update_data_size(versions);
        let keyspace_versions = versions.versions();
        self.current.update(|read_state| build_read_state(read_state, keyspace_versions));
        self.update_write_throttle(versions);
        // The inputs of a compaction still take space here, so a later edit may find more room.
        let free_bytes = || self.environment.disk.free_bytes(&self.directory).unwrap_or(u64::MAX);
        if versions.needs_rewrite(self.space.manifest_spare_bytes())
            && versions.make_room_for_rewrite(free_bytes())
        {
            match self.rewrite_manifest(versions, None) {
                // The edit is already durable, so its job has succeeded.
                Err(Error::NoSpace { .. }) => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Replaces the manifest with a snapshot of the state, which has at least `format_version`.
    ///
    /// # Errors
    /// After [`Error::NoSpace`], the old manifest is still current and stays in use. Any other
    /// error poisons the database.
    pub(crate) fn rewrite_manifest(
        &self,
        versions: &mut VersionSet,
        format_version: Option<FormatVersion>,
    ) -> Result<()> {
        let old_number = versions.manifest_number();
        let number = self.jobs.new_file_number();
        let next_file_number = Some(self.jobs.next_file_number.load(Ordering::Relaxed));
        let edit = VersionEdit { format_version, next_file_number, ..VersionEdit::default() };
        let result = versions.rewrite(number, &edit);
        *self.jobs.format_version.lock() = versions.format_version();
        let obsolete_manifest = match &result {
            Ok(()) => old_number,
            Err(error @ Error::NoSpace { .. }) => {
                self.record_job_error(error);
                Some(number)
            }
            Err(error) => return Err(self.record_failure(error.clone())),
        };
        if let Some(number) = obsolete_manifest {
            remove_files(&*self.environment.disk, &name::manifest_files(&self.directory, number));
        }
        result.inspect(|()| versions.sync_mirror())
    }

    /// Deletes the files of the tables that a failed `edit` created. Keeps trivially moved tables.
    pub(crate) fn remove_new_tables(&self, edit: &VersionEdit) {
        let is_moved =
            |number: u64| edit.removed_tables.iter().any(|(_, _, removed)| removed.0 == number);
        let new_tables = edit.added_tables.iter().filter(|(_, _, info)| !is_moved(info.table_id));
        let paths: Vec<_> =
            new_tables.flat_map(|(_, _, info)| name::new_files(&self.directory, info)).collect();
        remove_files(&*self.environment.disk, &paths);
    }

    /// Returns the sequence number to record in `VersionEdit::changes` if the change log was
    /// enabled in an earlier run but is disabled now. Otherwise returns `None`.
    ///
    /// Every edit that persists commits must record it, so that a leftover change file never
    /// appears to extend to the latest commit.
    pub(crate) fn disabled_change_log_sequence(
        &self,
        versions: &VersionSet,
    ) -> Option<SequenceNumber> {
        let was_enabled = self.change_log.is_none() && versions.change_log_sequence() > 0;
        was_enabled.then(|| self.current.visible_sequence())
    }

    /// Installs an edit that consumes `sequence`, the number after the last commit. If the change
    /// log is enabled, the memtables must be empty.
    ///
    /// The number has no WAL record, so after a restart it would look like a commit that was lost
    /// in a crash. To prevent that, a change file records it as void.
    pub(crate) fn install_with_sequence(
        &self,
        sequence: SequenceNumber,
        mut commit: MutexGuard<'_, CommitState>,
        mut versions: MutexGuard<'_, VersionSet>,
        mut edit: VersionEdit,
    ) -> Result<()> {
        commit.last_sequence = sequence;
        edit.last_sequence = edit.last_sequence.max(Some(sequence));
        let mark_void = |_: &Error| {
            self.change_log.iter().for_each(|change_log| change_log.append_void(sequence))
        };
        let change_file = self.change_log.as_ref();
        let change_file = change_file
            .map(|change_log| change_log.write_standalone(FrameKind::Void, sequence, &[]));
        let change_file = change_file.transpose().inspect_err(mark_void);
        let change_file = change_file.inspect_err(|error| self.record_job_error(error))?;
        edit.valid_changes_sequence = change_file.map(|(_, info)| info.last_sequence);
        let install_result = self.install_locked(&mut versions, &edit, ReadState::with_versions);
        if let (Err(Error::NoSpace { .. }), Some((first_sequence, _))) =
            (&install_result, change_file)
        {
            // The manifest was not updated, so the change file is not live.
            let path = name::changes(&self.directory, first_sequence);
            remove_files(&*self.environment.disk, &[path]);
        }
        install_result.inspect_err(mark_void)?;
        self.change_log
            .iter()
            .zip(change_file)
            .for_each(|(change_log, file)| change_log.finish_standalone(file));
        self.current.publish(sequence);
        drop(versions);
        drop(commit);
        self.change_log.iter().for_each(|change_log| change_log.notify_waiters());
        Ok(())
    }
}
