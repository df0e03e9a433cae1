//! Creates the directory of a checkpoint or a restore, and recognizes one that is unfinished.
//!
//! ```text
//! lock COPY.tmp → remove leftovers → sync → add data files → manifest → CURRENT → remove COPY.tmp
//! ```
//!
//! Guarantees:
//! 1. `CURRENT` is written after everything that it refers to is durable, so a copy is complete if
//!    it has one. The marker `COPY.tmp` then has no meaning, and the next open removes it.
//! 2. The marker is durable before any other file is created, and is removed after all of them. A
//!    copy without `CURRENT` therefore has the marker, or no files at all.
//! 3. A copy replaces only an unfinished copy that has the marker, and whose writer has ended.

use crate::base::error::{Error, IoContext, Result};
use crate::base::key::FileNumber;
use crate::file::manifest::ManifestWriter;
use crate::file::name::{self, COPY_MARKER, FileKind};
use crate::format::edit::VersionEdit;
use crate::io::{Disk, Lock};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

/// Checks that `directory`, whose entries are `names`, is not an unfinished copy.
///
/// Releases up to 0.2.0 wrote no marker. Their unfinished copies have data files, but neither
/// `CURRENT` nor any of the files that opening a database for writing creates.
///
/// # Errors
/// [`Error::NotADatabase`], with the remedy.
pub fn check_finished(directory: &Path, names: &[String]) -> Result<()> {
    let kinds = || names.iter().filter_map(|entry| name::parse(entry));
    let detail = if kinds().any(|kind| kind == FileKind::Current) {
        return Ok(());
    } else if has_marker(names) {
        "it is an unfinished restore or checkpoint, which lacks data and cannot be repaired; \
         unless the restore or checkpoint is still running, run it again into this directory, \
         or delete the directory"
    } else if kinds().all(is_copied_before_current)
        && kinds().any(|kind| matches!(kind, FileKind::Table(_) | FileKind::Blob(_)))
    {
        "it has data files but no CURRENT and no WAL, so it looks like an unfinished restore or \
         checkpoint; empty the directory and run it again. If the copy was complete and has lost \
         CURRENT, create an empty file of that name before you repair it"
    } else {
        return Ok(());
    };
    Err(Error::NotADatabase { path: directory.to_owned(), detail: detail.to_owned() })
}

fn has_marker(names: &[String]) -> bool {
    names.iter().any(|entry| entry == COPY_MARKER)
}

fn is_copied_before_current(kind: FileKind) -> bool {
    use FileKind::{Blob, Lock, Manifest, Mirror, Table, Temporary};
    matches!(kind, Table(_) | Blob(_) | Lock | Manifest(_) | Mirror(_) | Temporary)
}

/// The directory of a checkpoint or a restore.
pub(crate) struct DatabaseCopy<'a> {
    pub(crate) disk: &'a Arc<dyn Disk>,
    pub(crate) directory: &'a Path,
    /// "checkpoint" or "restore", for error messages.
    pub(crate) purpose: &'a str,
}

impl DatabaseCopy<'_> {
    /// Durably creates the database. `add_files` creates its data files, and returns the number and
    /// the contents of its manifest.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`] unless the directory is missing, empty or an unfinished copy, or
    ///   if another copy is being written to it.
    /// - An I/O error, or the error from `add_files`. The directory is then emptied if possible.
    pub(crate) fn create(
        &self,
        add_files: impl FnOnce() -> Result<(FileNumber, VersionEdit)>,
    ) -> Result<()> {
        let _marker_lock = self.claim()?;
        let result = self.remove_contents().and_then(|()| {
            // This also creates the file, which a read-only open needs in order to exclude writers.
            let _lock = self.lock(name::LOCK)?;
            let (manifest_number, edit) = add_files()?;
            // This syncs the directory before it writes `CURRENT`.
            ManifestWriter::create(self.disk, self.directory, manifest_number, &edit).map(drop)
        });
        // If the cleanup fails, the copy is still either complete or marked as unfinished.
        if result.is_ok() || self.remove_contents().is_ok() {
            let _best_effort = self.remove(COPY_MARKER);
        }
        result
    }

    /// Creates the directory and the marker if necessary, and locks the marker.
    fn claim(&self) -> Result<Box<dyn Lock>> {
        let names = self.list()?;
        let was_marked = has_marker(&names);
        self.check_replaceable(&names, was_marked)?;
        self.disk.create_directory(self.directory).context("create", self.directory)?;
        let lock = self.lock(COPY_MARKER)?;
        // Another copy or a new database may have come between the check and the lock.
        let result = self.list().and_then(|names| self.check_replaceable(&names, was_marked));
        if result.is_err() && !was_marked {
            let _best_effort = self.remove(COPY_MARKER);
        }
        result.map(|()| lock)
    }

    fn check_replaceable(&self, names: &[String], was_marked: bool) -> Result<()> {
        let is_leftover = |entry: &str| {
            entry == COPY_MARKER
                || was_marked && name::parse(entry).is_some_and(is_copied_before_current)
        };
        match names.iter().find(|entry| !is_leftover(entry)) {
            Some(entry) => Err(self.unusable(&format!("already contains {entry:?}"))),
            None => Ok(()),
        }
    }

    /// Removes every database file but the marker, and syncs the directory.
    fn remove_contents(&self) -> Result<()> {
        let mut names = self.list()?;
        if names.iter().any(|entry| entry == name::CURRENT) {
            // `CURRENT` without its tables would look like a corrupt database.
            self.remove(name::CURRENT)?;
            self.sync()?;
        }
        names.retain(|entry| {
            entry != COPY_MARKER && name::parse(entry).is_some_and(is_copied_before_current)
        });
        names.iter().try_for_each(|entry| self.remove(entry))?;
        self.sync()
    }

    fn list(&self) -> Result<Vec<String>> {
        match self.disk.list(self.directory) {
            Ok(names) => Ok(names.into_iter().filter(|entry| !name::is_ignored(entry)).collect()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(Error::io("list", self.directory, error)),
        }
    }

    fn lock(&self, entry: &str) -> Result<Box<dyn Lock>> {
        let path = self.directory.join(entry);
        self.disk.lock(&path).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => self.unusable("is in use by another restore or checkpoint"),
            _ => Error::io("lock", &path, error),
        })
    }

    fn remove(&self, entry: &str) -> Result<()> {
        let path = self.directory.join(entry);
        self.disk.remove(&path).context("remove", &path)
    }

    fn sync(&self) -> Result<()> {
        self.disk.sync_directory(self.directory).context("sync", self.directory)
    }

    fn unusable(&self, problem: &str) -> Error {
        let (purpose, path) = (self.purpose, self.directory.display());
        let detail =
            format!("the {purpose} directory {path} {problem}; use an empty or new directory");
        Error::invalid_option("directory", detail)
    }
}
