//! Creates checkpoints. A checkpoint is a directory that can be opened as an independent database.
//! It has its own manifest, hard links to the source database's tables and blob files, and no
//! WAL.
//!
//! ```text
//! flush → pin versions → link each table → sync directory → write manifest → write CURRENT
//! ```
//!
//! Guarantees:
//! 1. A checkpoint contains a prefix of the commit order that includes every write acknowledged
//!    before the call. No batch is split, because a batch belongs to one generation (the memtables
//!    that are flushed together) and a flush installs a whole generation.
//! 2. `CURRENT` is written last, after everything that it refers to is durable. After a crash, the
//!    checkpoint is therefore complete if it has a `CURRENT`. Without one, opening it fails, unless
//!    it has no tables yet and so counts as an empty directory. After an error, the files created
//!    so far are removed on a best-effort basis.
//! 3. The contents of the source database do not change. Tables that a concurrent compaction
//!    replaces are kept until they have been linked.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::base::planted::{Bug, planted};
use crate::db::observability::span;
use crate::db::state::DbInner;
use crate::file::manifest::ManifestWriter;
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::io::{Disk, OpenMode};
use crate::job::output::remove_files;
use crate::version::read_state::Versions;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl DbInner {
    /// Implements [`Db::checkpoint`](crate::Db::checkpoint). Returns the sequence number of the
    /// last commit before the call.
    pub(crate) fn checkpoint(&self, directory: &Path) -> Result<SequenceNumber> {
        let _span = span!("checkpoint", directory = %directory.display());
        let disk = &self.environment.disk;
        check_target_is_empty(disk, directory)?;
        // After the flush, the tables contain every commit up to this sequence number, and possibly
        // later ones. The manifest's last sequence number cannot be used instead, because it
        // includes commits made during the flush that are not in tables.
        let sequence = self.current.visible_sequence();
        if !planted(Bug::CheckpointUnflushed) {
            self.flush_all()?;
        }
        let (manifest_edit, keyspace_versions) = self.capture_commit_prefix()?;
        disk.create_directory(directory).map_err(|error| Error::io("create", directory, error))?;
        let mut files = keyspace_versions.iter().flatten().flat_map(|version| version.files());
        // The files to remove on error. Each step below runs only if the previous one succeeded.
        let mut created_paths: Vec<PathBuf> = Vec::new();
        let link_result = files.try_for_each(|file| {
            let (source_path, target_path) = (file.path(&self.directory), file.path(directory));
            disk.hard_link(&source_path, &target_path)
                .map_err(|error| link_error(&target_path, error))?;
            created_paths.push(target_path);
            // Stop if the database is closing.
            self.jobs.check_open()
        });
        let file_number = self.jobs.new_file_number();
        created_paths.push(name::manifest(directory, file_number));
        created_paths.push(name::temp_current(directory));
        // Create the lock file now. A read-only open cannot create it, but needs it to exclude
        // writers.
        let lock_path = directory.join(name::LOCK);
        let lock_file_result = link_result.and_then(|()| {
            let file = disk.open(&lock_path, OpenMode::CREATE);
            created_paths.push(lock_path.clone());
            file.map(drop).map_err(|error| Error::io("create", &lock_path, error))
        });
        // `ManifestWriter::create` syncs the directory before it writes `CURRENT`.
        let manifest_result = lock_file_result.and_then(|()| {
            ManifestWriter::create(disk, directory, file_number, &manifest_edit).map(drop)
        });
        match manifest_result {
            Ok(()) => Ok(sequence),
            Err(error) => {
                // `CURRENT` may exist if only the final sync failed. Remove it first, because
                // `CURRENT` without its tables would look like a corrupt database.
                let current_path = [directory.join(name::CURRENT)];
                remove_files(&**disk, &current_path);
                let _best_effort = disk.sync_directory(directory);
                remove_files(&**disk, &created_paths);
                Err(error)
            }
        }
    }

    /// Returns the checkpoint's manifest contents and the matching `Version` of each keyspace,
    /// captured at a point when the tables contain a prefix of the commit order. Holding the
    /// versions keeps their tables from being unlinked.
    ///
    /// Ingests and large batches bypass the memtables, so their tables can hold a commit while
    /// earlier commits are still unflushed. A checkpoint of that state would have a gap, so this
    /// function then waits for those flushes.
    fn capture_commit_prefix(&self) -> Result<(VersionEdit, Versions)> {
        // Returns the number of the generation that the last ingest or large batch started, and
        // the captured state if all older generations have been flushed.
        let try_capture = || {
            let versions = self.versions.lock();
            let (ingest_generation, schedule_state) =
                (versions.ingest_generation(), self.schedule.state.lock());
            let has_older_unflushed = schedule_state
                .frozen
                .iter()
                .any(|frozen| frozen.generation.number() < ingest_generation);
            drop(schedule_state);
            let captured =
                (!has_older_unflushed).then(|| (versions.checkpoint(), versions.versions()));
            (ingest_generation, captured)
        };
        if let (_, Some(captured)) = try_capture() {
            return Ok(captured);
        }
        // Holding the commit lock blocks further ingests and large batches. Flushes do not need the
        // lock, so they can still finish.
        let _commit_guard = self.commit.lock();
        loop {
            match try_capture() {
                (_, Some(captured)) => return Ok(captured),
                (ingest_generation, None) => self.wait_until_flushed(ingest_generation)?,
            }
        }
    }
}

/// Checks that `directory` is missing or empty.
fn check_target_is_empty(disk: &Arc<dyn Disk>, directory: &Path) -> Result<()> {
    let without_ignored = |mut names: Vec<String>| {
        names.retain(|entry| !name::is_ignored(entry));
        names
    };
    match disk.list(directory).map(without_ignored) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::io("list", directory, error)),
        Ok(names) if names.is_empty() => Ok(()),
        Ok(names) => {
            let detail = format!(
                "the checkpoint directory {} already contains {:?}; use an empty or new directory",
                directory.display(),
                names[0]
            );
            Err(Error::invalid_option("directory", detail))
        }
    }
}

fn link_error(target_path: &Path, error: std::io::Error) -> Error {
    match error.raw_os_error() {
        Some(libc::EXDEV) => {
            let detail = format!(
                "cannot create the hard link {} on a different file system; use a directory on the \
                 database's file system",
                target_path.display()
            );
            Error::invalid_option("directory", detail)
        }
        _ => Error::io("link", target_path, error),
    }
}
