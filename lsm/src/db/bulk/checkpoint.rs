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
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::planted::{Bug, planted};
use crate::db::observability::span;
use crate::db::state::DbInner;
use crate::file::manifest::ManifestWriter;
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::io::{Disk, OpenMode};
use crate::job::output::remove_files;
use crate::version::blob_files::BlobFile;
use crate::version::read_state::Versions;
use crate::version::table::Table;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An immutable file of the database. Holding it keeps the file from being deleted.
pub(crate) enum PinnedFile {
    Table(Arc<Table>),
    Blob(Arc<BlobFile>),
}

impl PinnedFile {
    /// Returns the path that the file has in the database directory `directory`.
    pub(crate) fn path_in(&self, directory: &Path) -> PathBuf {
        match self {
            PinnedFile::Table(table) => name::table(directory, table.number()),
            PinnedFile::Blob(blob) => name::blob(directory, blob.number()),
        }
    }

    /// Reads and verifies the copy of this file at `path`. If the copy is corrupt because the
    /// original is, returns the original's error.
    pub(crate) fn verify_copy(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<()> {
        let result = match self {
            // The copy is read once, so bypass the page cache.
            PinnedFile::Table(table) => table.verify_file(disk, path, true),
            PinnedFile::Blob(blob) => blob.verify_file(disk, path),
        };
        let Err(Error::Corruption { offset, detail, .. }) = result else { return result };
        match self {
            PinnedFile::Table(table) => table.verify()?,
            PinnedFile::Blob(blob) => blob.verify()?,
        }
        let detail = format!(
            "the copy of {} is corrupt, but the original is not, so check both disks: {detail}",
            self.path_in(Path::new("")).display()
        );
        Err(Error::corruption(path, offset, detail))
    }
}

/// The contents of a checkpoint or a backup.
pub(crate) struct Checkpoint {
    /// The sequence number of the last commit before the capture began.
    pub(crate) sequence: SequenceNumber,
    pub(crate) manifest_edit: VersionEdit,
    pub(crate) files: Vec<PinnedFile>,
}

impl DbInner {
    /// Implements [`Db::checkpoint`](crate::Db::checkpoint). Returns the sequence number of the
    /// last commit before the call.
    pub(crate) fn checkpoint(&self, directory: &Path) -> Result<SequenceNumber> {
        let _span = span!("checkpoint", directory = %directory.display());
        let disk = &self.environment.disk;
        check_target_is_empty(disk, directory, "checkpoint")?;
        let Checkpoint { sequence, manifest_edit, files } = self.capture_checkpoint()?;
        let manifest = (self.jobs.new_file_number(), &manifest_edit);
        create_database_copy(disk, directory, manifest, |created_paths| {
            files.iter().try_for_each(|file| {
                let target_path = file.path_in(directory);
                disk.hard_link(&file.path_in(&self.directory), &target_path)
                    .map_err(|error| link_error(&target_path, error))?;
                created_paths.push(target_path);
                // Stop if the database is closing.
                self.jobs.check_open()
            })
        })?;
        Ok(sequence)
    }

    /// Flushes the memtables, and returns a state that contains every earlier commit.
    pub(crate) fn capture_checkpoint(&self) -> Result<Checkpoint> {
        // After the flush, the tables contain every commit up to this sequence number, and possibly
        // later ones. The manifest's last sequence number cannot be used instead, because it
        // includes commits made during the flush that are not in tables.
        let sequence = self.current.visible_sequence();
        if !planted(Bug::CheckpointUnflushed) {
            self.flush_all()?;
        }
        let (manifest_edit, keyspace_versions) = self.capture_commit_prefix()?;
        let mut files = Vec::new();
        for version in keyspace_versions.iter() {
            let tables = version.levels().iter().flat_map(|level| level.tables());
            files.extend(tables.map(|table| PinnedFile::Table(Arc::clone(table))));
            let blobs = version.blob_files().files().iter();
            files.extend(blobs.map(|usage| PinnedFile::Blob(Arc::clone(&usage.file))));
        }
        Ok(Checkpoint { sequence, manifest_edit, files })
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

/// Creates a database in the empty or missing `directory`, with the given manifest number and
/// contents. `add_files` creates its data files, and adds their paths to the list that it receives.
/// After an error, those files are removed.
pub(crate) fn create_database_copy(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    (manifest_number, manifest_edit): (FileNumber, &VersionEdit),
    add_files: impl FnOnce(&mut Vec<PathBuf>) -> Result<()>,
) -> Result<()> {
    disk.create_directory(directory).map_err(|error| Error::io("create", directory, error))?;
    // The files to remove on error. Each step below runs only if the previous one succeeded.
    let mut created_paths: Vec<PathBuf> = Vec::new();
    let files_result = add_files(&mut created_paths);
    created_paths.push(name::manifest(directory, manifest_number));
    created_paths.push(name::temp_current(directory));
    // Create the lock file now. A read-only open cannot create it, but needs it to exclude writers.
    let lock_path = directory.join(name::LOCK);
    let lock_file_result = files_result.and_then(|()| {
        let file = disk.open(&lock_path, OpenMode::CREATE);
        created_paths.push(lock_path.clone());
        file.map(drop).map_err(|error| Error::io("create", &lock_path, error))
    });
    // `ManifestWriter::create` syncs the directory before it writes `CURRENT`.
    let manifest_result = lock_file_result.and_then(|()| {
        ManifestWriter::create(disk, directory, manifest_number, manifest_edit).map(drop)
    });
    if manifest_result.is_err() {
        // `CURRENT` may exist if only the final sync failed. Remove it first, because `CURRENT`
        // without its tables would look like a corrupt database.
        remove_files(&**disk, &[directory.join(name::CURRENT)]);
        let _best_effort = disk.sync_directory(directory);
        remove_files(&**disk, &created_paths);
    }
    manifest_result
}

/// Checks that `directory` is missing or empty. `purpose` describes it in the error message.
pub(crate) fn check_target_is_empty(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    purpose: &str,
) -> Result<()> {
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
                "the {purpose} directory {} already contains {:?}; use an empty or new directory",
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
