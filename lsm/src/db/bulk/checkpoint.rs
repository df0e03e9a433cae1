//! Creates checkpoints. A checkpoint is a directory that can be opened as an independent database.
//! It has its own manifest, hard links to the source database's tables and blob files, and no
//! WAL.
//!
//! ```text
//! mark the directory → flush → pin versions → link each file → write manifest → write CURRENT
//! ```
//!
//! Guarantees:
//! 1. A checkpoint contains a prefix of the commit order that includes every write acknowledged
//!    before the call. No batch is split, because a batch belongs to one generation (the memtables
//!    that are flushed together) and a flush installs a whole generation.
//! 2. After a crash, the checkpoint is complete, has no files, or is marked as unfinished (see
//!    `file::database_copy`).
//! 3. The contents of the source database do not change. Tables that a concurrent compaction
//!    replaces are kept until they have been linked.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::planted::{Bug, planted};
use crate::db::observability::span;
use crate::db::state::DbInner;
use crate::file::database_copy::DatabaseCopy;
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::io::Disk;
use crate::version::blob_files::BlobFile;
use crate::version::read_state::Versions;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An immutable file of the database. Holding it keeps the file from being deleted.
pub(crate) enum PinnedFile {
    Table(Arc<Table>),
    Blob(Arc<BlobFile>),
}

impl PinnedFile {
    /// Returns the tables and blob files of `version`.
    pub(crate) fn all_in(version: &Version) -> impl Iterator<Item = PinnedFile> {
        let tables = version.tables().map(|(_, table)| PinnedFile::Table(Arc::clone(table)));
        let blobs = version.blob_files().files().iter();
        tables.chain(blobs.map(|usage| PinnedFile::Blob(Arc::clone(&usage.file))))
    }

    /// Returns the name of the file.
    pub(crate) fn name(&self) -> String {
        self.path_in(Path::new("")).display().to_string()
    }

    /// Returns the path that the file has in the database directory `directory`.
    fn path_in(&self, directory: &Path) -> PathBuf {
        match self {
            PinnedFile::Table(table) => name::table(directory, table.number()),
            PinnedFile::Blob(blob) => name::blob(directory, blob.number()),
        }
    }

    /// Verifies that the file at `path` is this file or an intact copy of it.
    pub(crate) fn verify_file(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<()> {
        match self {
            // The file is read once, so bypass the page cache.
            PinnedFile::Table(table) => table.verify_file(disk, path, true),
            PinnedFile::Blob(blob) => blob.verify_file(disk, path),
        }
    }

    /// Like `verify_file`, but returns the original's error if the original is corrupt too.
    pub(crate) fn verify_copy(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<()> {
        let result = self.verify_file(disk, path);
        let Err(Error::Corruption { offset, detail, .. }) = result else { return result };
        match self {
            PinnedFile::Table(table) => table.verify()?,
            PinnedFile::Blob(blob) => blob.verify()?,
        }
        let detail = format!(
            "the copy of {} is corrupt, but the original is not, so check both disks: {detail}",
            self.name()
        );
        Err(Error::corruption(path, offset, detail))
    }
}

/// The contents of a checkpoint or a backup.
pub(crate) struct Checkpoint {
    /// The sequence number of the last commit before the capture began.
    pub(crate) sequence: SequenceNumber,
    pub(crate) manifest_number: FileNumber,
    pub(crate) manifest_edit: VersionEdit,
    pub(crate) files: Vec<PinnedFile>,
}

impl DbInner {
    /// Implements [`Db::checkpoint`](crate::Db::checkpoint). Returns the sequence number of the
    /// last commit before the call.
    pub(crate) fn checkpoint(&self, directory: &Path) -> Result<SequenceNumber> {
        let _span = span!("checkpoint", directory = %directory.display());
        let disk = &self.environment.disk;
        self.check_modifiable()?;
        let mut sequence = 0;
        DatabaseCopy { disk, directory, purpose: "checkpoint" }.create(|| {
            let checkpoint = self.capture_checkpoint()?;
            for file in &checkpoint.files {
                let target_path = file.path_in(directory);
                disk.hard_link(&file.path_in(&self.directory), &target_path)
                    .map_err(|error| link_error(&target_path, error))?;
                // Stop if the database is closing.
                self.jobs.check_open()?;
            }
            sequence = checkpoint.sequence;
            Ok((checkpoint.manifest_number, checkpoint.manifest_edit))
        })?;
        Ok(sequence)
    }

    /// Flushes the memtables, and returns a state that contains every earlier commit.
    pub(crate) fn capture_checkpoint(&self) -> Result<Checkpoint> {
        // After the flush, the tables contain every commit up to this sequence number, and possibly
        // later ones. The manifest's last sequence number cannot be used instead, because it
        // includes commits made during the flush that are not in tables.
        let sequence = self.current.visible_sequence();
        let _capturing = Arc::clone(&self.checkpoint_token);
        if !planted(Bug::CheckpointUnflushed) {
            self.flush_all()?;
        }
        let (manifest_edit, keyspace_versions) = self.capture_commit_prefix()?;
        let files = keyspace_versions.iter().flat_map(|it| PinnedFile::all_in(it)).collect();
        let manifest_number = self.jobs.new_file_number();
        Ok(Checkpoint { sequence, manifest_number, manifest_edit, files })
    }

    /// Returns true while a checkpoint is being captured. A load would make it flush again, with
    /// all writes blocked.
    pub(super) fn is_checkpointing(&self) -> bool {
        Arc::strong_count(&self.checkpoint_token) > 1
    }

    /// Returns the checkpoint's manifest contents and the matching `Version` of each keyspace,
    /// captured at a point when the tables contain a prefix of the commit order. Holding the
    /// versions keeps their tables from being unlinked.
    ///
    /// Ingests, loads and large batches bypass the memtables, so their tables can hold a commit
    /// while earlier commits are still unflushed. A checkpoint of that state would have a gap, so
    /// this function then waits for those flushes.
    fn capture_commit_prefix(&self) -> Result<(VersionEdit, Versions)> {
        // Returns the number of the first generation that has only later commits, and the captured
        // state if all older generations have been flushed.
        let try_capture = || {
            let versions = self.versions.lock();
            let (ingest_generation, state) = (versions.ingest_generation(), self.current.state());
            let has_older_unflushed =
                state.generations().any(|it| it.number() < ingest_generation && !it.is_empty());
            let captured =
                (!has_older_unflushed).then(|| (versions.checkpoint(), versions.versions()));
            (ingest_generation, captured)
        };
        if let (_, Some(captured)) = try_capture() {
            return Ok(captured);
        }
        // Holding the commit lock blocks further ones. Flushes do not need the lock, so they can
        // still finish.
        let mut commit = self.commit.lock();
        loop {
            let ingest_generation = match try_capture() {
                (_, Some(captured)) => return Ok(captured),
                (ingest_generation, None) => ingest_generation,
            };
            self.wait_until_flushed(ingest_generation)?;
            // A load leaves its generation active.
            if commit.active.number() < ingest_generation && !commit.active.is_empty() {
                self.freeze(&mut commit, 0)?;
            }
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
