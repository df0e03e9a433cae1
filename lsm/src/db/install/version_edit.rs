//! Applies a version edit: writes it to the manifest, then publishes the new tables to readers.

use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::state::{CommitState, DbInner};
use crate::file::name;
use crate::format::change::FrameKind;
use crate::format::edit::VersionEdit;
use crate::job::output::remove_all;
use crate::version::read_state::{ReadState, Versions};
use crate::version::set::VersionSet;

impl DbInner {
    /// Writes `edit` to the manifest and publishes the read state that `build_read_state` returns.
    /// If the disk is full, removes the tables that the edit adds.
    pub(crate) fn install(
        &self,
        edit: &VersionEdit,
        change: impl FnOnce(&ReadState, Versions) -> ReadState,
    ) -> Result<()> {
        self.install_locked(&mut self.versions.lock(), edit, change)
    }

    /// Like `install`, for a caller that already holds the `versions` lock.
    pub(crate) fn install_locked(
        &self,
        versions: &mut VersionSet,
        edit: &VersionEdit,
        change: impl FnOnce(&ReadState, Versions) -> ReadState,
    ) -> Result<()> {
        // A keyspace may have been dropped while the job ran. Remove it from the edit and delete
        // the tables that were written for it.
        let filtered = versions.without_dropped(edit);
        let (edit, discarded) = match &filtered {
            Some((edit, discarded)) => (edit, &discarded[..]),
            None => (edit, &[][..]),
        };
        let discarded = discarded.iter().map(|number| name::table(&self.directory, *number));
        remove_all(&*self.environment.disk, &discarded.collect::<Vec<_>>());
        let mut applied = versions.apply(edit);
        if let Err(Error::NoSpace { .. }) = applied {
            // Delete the ballast (a reserve file) to free space, then retry once.
            self.release_ballast();
            applied = versions.apply(edit);
        }
        if let Err(error) = applied {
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
        read_sequences.push(self.current.visible());
        read_sequences.dedup();
        versions.prune_ranges(&read_sequences);
        let keyspace_versions = versions.versions();
        self.current.update(|read_state| change(read_state, keyspace_versions));
        self.update_write_throttle(versions);
        if versions.needs_rewrite() {
            self.rewrite_manifest(versions)?;
        }
        Ok(())
    }

    fn rewrite_manifest(&self, versions: &mut VersionSet) -> Result<()> {
        let old = versions.manifest_number();
        let number = self.jobs.new_file();
        let next_file = Some(self.jobs.next_file.load(Ordering::Relaxed));
        let edit = VersionEdit { next_file, ..VersionEdit::default() };
        let obsolete = match versions.rewrite(number, &edit) {
            Ok(()) => old,
            // The old manifest is still current and stays in use. The edit that triggered the
            // rewrite is already durable, so its job has succeeded.
            Err(error @ Error::NoSpace { .. }) => {
                self.record_job_error(&error);
                Some(number)
            }
            Err(error) => return Err(self.record_failure(error)),
        };
        let obsolete = obsolete.map(|number| name::manifest(&self.directory, number));
        remove_all(&*self.environment.disk, obsolete.as_slice());
        Ok(())
    }

    /// Deletes the files of the tables that a failed `edit` created. Keeps trivially moved tables.
    pub(crate) fn remove_new_tables(&self, edit: &VersionEdit) {
        let moved = |number: u64| edit.removed.iter().any(|(_, _, removed)| removed.0 == number);
        let new = edit.added.iter().filter(|(_, _, info)| !moved(info.table_id));
        let paths: Vec<_> = new
            .map(|(_, _, info)| name::table(&self.directory, FileNumber(info.table_id)))
            .collect();
        remove_all(&*self.environment.disk, &paths);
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
        was_enabled.then(|| self.current.visible())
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
        commit.sequence = sequence;
        edit.last_sequence = edit.last_sequence.max(Some(sequence));
        let mark_void =
            |_: &Error| self.change_log.iter().for_each(|changes| changes.append_void(sequence));
        let written = self.change_log.as_ref();
        let written =
            written.map(|changes| changes.write_standalone(FrameKind::Void, sequence, &[]));
        let written = written.transpose().inspect_err(mark_void);
        let written = written.inspect_err(|error| self.record_job_error(error))?;
        edit.changes = written.map(|(_, info)| info.last);
        let publish = |read_state: &ReadState, keyspace_versions| ReadState {
            versions: keyspace_versions,
            ..read_state.clone()
        };
        let installed = self.install_locked(&mut versions, &edit, publish);
        if let (Err(Error::NoSpace { .. }), Some((first, _))) = (&installed, written) {
            // The manifest was not updated, so the change file is not live.
            remove_all(&*self.environment.disk, &[name::changes(&self.directory, first)]);
        }
        installed.inspect_err(mark_void)?;
        self.change_log
            .iter()
            .zip(written)
            .for_each(|(changes, file)| changes.finish_standalone(file));
        self.current.publish(sequence);
        drop(versions);
        drop(commit);
        self.change_log.iter().for_each(|changes| changes.notify_waiters());
        Ok(())
    }
}
