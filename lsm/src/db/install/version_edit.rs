//! Applies a version edit: writes it to the manifest, then publishes the new tables to readers.

use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::state::{Commit, Engine};
use crate::file::name;
use crate::format::change::FrameKind;
use crate::format::edit::VersionEdit;
use crate::job::output::remove_all;
use crate::version::set::VersionSet;
use crate::version::view::{Shapes, View};

impl Engine {
    /// Writes `edit` to the manifest and publishes the read state that `change` builds. If the disk
    /// is full, removes the tables that the edit adds.
    pub(crate) fn install(
        &self,
        edit: &VersionEdit,
        change: impl FnOnce(&View, Shapes) -> View,
    ) -> Result<()> {
        self.install_under(&mut self.versions.lock(), edit, change)
    }

    /// Like `install`, for a caller that already holds the `versions` lock.
    pub(crate) fn install_under(
        &self,
        versions: &mut VersionSet,
        edit: &VersionEdit,
        change: impl FnOnce(&View, Shapes) -> View,
    ) -> Result<()> {
        // A keyspace may have been dropped while the job ran. Remove it from the edit and delete
        // the tables that were written for it.
        let lawful = versions.without_dropped(edit);
        let (edit, lost) = match &lawful {
            Some((edit, lost)) => (edit, &lost[..]),
            None => (edit, &[][..]),
        };
        let lost = lost.iter().map(|number| name::table(&self.directory, *number));
        remove_all(&*self.environment.disk, &lost.collect::<Vec<_>>());
        let mut applied = versions.apply(edit);
        if let Err(Error::NoSpace { .. }) = applied {
            self.drop_ballast();
            applied = versions.apply(edit);
        }
        if let Err(error) = applied {
            // After any other failure, the manifest may or may not list the new tables. Keep them,
            // and let the next open delete them if they are orphans.
            if matches!(error, Error::NoSpace { .. }) {
                self.remove_tables(edit);
            }
            return Err(self.fail(error));
        }
        // Treat the current sequence number as a snapshot too. The edit may add range tombstones
        // that are not visible yet, and they must not replace visible ones.
        let mut readers = self.snapshots.list();
        readers.push(self.current.visible());
        readers.dedup();
        versions.tidy_ranges(&readers);
        let shapes = versions.shapes();
        self.current.change(|view| change(view, shapes));
        self.update_pace(versions);
        if versions.wants_rewrite() {
            self.rewrite_manifest(versions)?;
        }
        Ok(())
    }

    fn rewrite_manifest(&self, versions: &mut VersionSet) -> Result<()> {
        let old = versions.manifest_number();
        let number = self.jobs.new_file();
        let next_file = Some(self.jobs.next_file.load(Ordering::Relaxed));
        let edit = VersionEdit { next_file, ..VersionEdit::default() };
        let gone = match versions.rewrite(number, &edit) {
            Ok(()) => old,
            // The old manifest is still current and stays in use. The edit that triggered the
            // rewrite is already durable, so its job has succeeded.
            Err(error @ Error::NoSpace { .. }) => {
                self.note_job_error(&error);
                Some(number)
            }
            Err(error) => return Err(self.fail(error)),
        };
        let gone = gone.map(|number| name::manifest(&self.directory, number));
        remove_all(&*self.environment.disk, gone.as_slice());
        Ok(())
    }

    /// Deletes the files of the tables that a failed `edit` created. Keeps trivially moved tables.
    pub(crate) fn remove_tables(&self, edit: &VersionEdit) {
        let moved = |number: u64| edit.removed.iter().any(|(_, _, gone)| gone.0 == number);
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
    pub(crate) fn unfollowed(&self, versions: &VersionSet) -> Option<SequenceNumber> {
        let was_followed = self.changes.is_none() && versions.changes() > 0;
        was_followed.then(|| self.current.visible())
    }

    /// Installs an edit that consumes `sequence`, the number after the last commit. If the change
    /// log is enabled, the memtables must be empty.
    ///
    /// The number has no WAL record, so after a restart it would look like a commit that was lost
    /// in a crash. To prevent that, a change file records it as void.
    pub(crate) fn install_taking(
        &self,
        taken: SequenceNumber,
        mut commit: MutexGuard<'_, Commit>,
        mut versions: MutexGuard<'_, VersionSet>,
        mut edit: VersionEdit,
    ) -> Result<()> {
        commit.sequence = taken;
        edit.last_sequence = edit.last_sequence.max(Some(taken));
        let void = |_: &Error| self.changes.iter().for_each(|changes| changes.append_void(taken));
        let written = self.changes.as_ref();
        let written = written.map(|changes| changes.write_apart(FrameKind::Void, taken, &[]));
        let written = written.transpose().inspect_err(void);
        let written = written.inspect_err(|error| self.note_job_error(error))?;
        edit.changes = written.map(|(_, kept)| kept.last);
        let show = |view: &View, shapes| View { shapes, ..view.clone() };
        let installed = self.install_under(&mut versions, &edit, show);
        if let (Err(Error::NoSpace { .. }), Some((first, _))) = (&installed, written) {
            // The manifest was not updated, so the change file is not live.
            remove_all(&*self.environment.disk, &[name::changes(&self.directory, first)]);
        }
        installed.inspect_err(void)?;
        self.changes.iter().zip(written).for_each(|(changes, file)| changes.written_apart(file));
        self.current.publish(taken);
        drop(versions);
        drop(commit);
        self.changes.iter().for_each(|changes| changes.tell());
        Ok(())
    }
}
