//! A secondary: a read-only database that follows the files of a primary in another process.
//!
//! The manifest and the WAL cannot be read at one instant, and each has changes that the other
//! lacks: ingests and keyspaces are only in the manifest. A catch-up combines them as follows.
//!
//! ```text
//! manifest → WAL (1) → manifest M → open M's files → WAL (2) → manifest
//!                                                    └ only if M has new edits ┘
//! ```
//!
//! The new state is M, the records of read 1, and the records of read 2 up to M's last sequence
//! number. All of those records were written before M was read, so M has every edit that precedes
//! them. Every record that precedes an edit of M is among them, or in M's tables.
//!
//! A read of the WAL counts only if the next manifest shows that the primary has not released the
//! part at which the read ended. Otherwise the catch-up starts over, and keeps what it has read.
//!
//! Guarantees:
//! 1. No file is modified, and no lock is taken.
//! 2. Each state is a prefix of the logged commits, and has all that were acknowledged before the
//!    catch-up began. Unlogged commits appear when they are flushed.
//! 3. A race can look like corruption. An error is therefore returned only if two attempts in a row
//!    fail in the same way. The published state is then unchanged.

use crate::base::clock::Clock;
use crate::base::error::{Error, IoContext, Result};
use crate::base::key::SequenceNumber;
use crate::base::merge::MergeOperators;
use crate::base::options::Options;
use crate::db::recovery::orphaned_files::missing_file_error;
use crate::db::recovery::wal_mirror::WalMirror;
use crate::db::state::DbInner;
use crate::file::manifest::{self, ManifestContents, ManifestPosition};
use crate::file::name;
use crate::file::wal::{TailEnd, WalStart};
use crate::io::file_cache::CachingDisk;
use crate::io::{Disk, File, OpenMode};
use crate::mem::arena::ArenaPool;
use crate::mem::generation::Generation;
use crate::version::read_state::{ReadState, Versions};
use crate::version::set::VersionSet;
use crate::version::table::TableContext;
use std::io::ErrorKind;
use std::sync::Arc;

/// The number of times that a catch-up may lose a race. Each takes a flush, a compaction or a
/// reopen of the primary.
const ATTEMPTS_MAX: usize = 256;

/// What a secondary has read from its primary's files. Readers see it only once it is consistent.
pub(crate) struct Secondary {
    disk: Arc<CachingDisk>,
    context: Arc<TableContext>,
    versions: VersionSet,
    /// The last edit in `versions`, or `None` if the whole manifest must be read.
    position: Option<ManifestPosition>,
    /// The versions that keep their files open.
    opened_versions: Versions,
    /// The files that failed attempts have opened, so that the next one has fewer to open.
    opened_files: Vec<Arc<dyn File>>,
    /// The database's lock file, if it has one. A database that replaces it has another.
    lock_file: Option<Arc<dyn File>>,
    wal: WalMirror,
    /// True if `versions` has changed since it was last published.
    has_new_edits: bool,
}

impl Secondary {
    /// Reads the current state of the database.
    pub(crate) fn open(
        disk: Arc<CachingDisk>,
        context: &Arc<TableContext>,
        arenas: &Arc<ArenaPool>,
        options: &Options,
        operators: MergeOperators,
        clock: &Arc<dyn Clock>,
    ) -> Result<Secondary> {
        let versions = VersionSet::for_secondary(Arc::clone(context), operators);
        versions.timeline().set_clock(clock);
        let mut secondary = Secondary {
            disk,
            context: Arc::clone(context),
            versions,
            position: None,
            opened_versions: Versions::default(),
            opened_files: Vec::new(),
            lock_file: None,
            wal: WalMirror::new(Arc::clone(arenas), options),
            has_new_edits: false,
        };
        secondary.advance()?;
        Ok(secondary)
    }

    /// Returns a copy of the version set to publish.
    pub(crate) fn copy_versions(&mut self) -> VersionSet {
        self.has_new_edits = false;
        self.versions.detached_copy()
    }

    /// Returns the memtables, newest first.
    pub(crate) fn generations(&self) -> Vec<Arc<Generation>> {
        self.wal.generations()
    }

    pub(crate) fn last_sequence(&self) -> SequenceNumber {
        self.wal.last_sequence.max(self.versions.last_sequence())
    }

    pub(crate) fn replayed_records(&self) -> u64 {
        self.wal.inserted_records
    }

    /// Reads the primary's changes until the state is consistent.
    fn advance(&mut self) -> Result<()> {
        self.check_not_replaced()?;
        let result = self.attempt_repeatedly();
        self.check_not_replaced().and(result)
    }

    /// Fails if another database has taken the directory. Its manifest and its WAL can have the
    /// names, the epoch and the length of those that were read before.
    fn check_not_replaced(&mut self) -> Result<()> {
        let path = self.context.directory.join(name::LOCK);
        let file = match self.disk.open(&path, OpenMode::READ) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            result => result.context("open", &path)?,
        };
        match &self.lock_file {
            Some(known) if known.identity() == file.identity() => {}
            Some(_) => return Err(self.versions.replaced_error()),
            // A copy without a lock file has been opened or replaced. Its manifest tells which.
            None => (self.lock_file, self.position) = (Some(file), None),
        }
        Ok(())
    }

    fn attempt_repeatedly(&mut self) -> Result<()> {
        let mut last_failure = None;
        for _ in 0..ATTEMPTS_MAX {
            let error = match self.attempt() {
                Ok(true) => return Ok(()),
                Ok(false) => {
                    last_failure = None;
                    continue;
                }
                Err(error) => error,
            };
            // The details of a corruption can include positions that the primary keeps advancing.
            let cause = match &error {
                Error::Corruption { path, offset, .. } => format!("{} {offset}", path.display()),
                error => error.to_string(),
            };
            let failure = Some((cause, self.versions.wal_start()));
            if failure == last_failure {
                return Err(error);
            }
            last_failure = failure;
        }
        let detail = format!(
            "the primary replaced its files during each of {ATTEMPTS_MAX} attempts; try again"
        );
        let source = std::io::Error::new(ErrorKind::WouldBlock, detail);
        Err(Error::io("catch up with", &self.context.directory, source))
    }

    /// Returns false if the primary released a part of the WAL before it was read.
    fn attempt(&mut self) -> Result<bool> {
        self.follow_manifest()?;
        let (start, durable_lsn) = (self.versions.wal_start(), self.versions.durable_lsn());
        let end = self.with_wal(|it| it.wal.read(&*it.disk, &it.context.directory))?;
        let has_changed = self.follow_manifest()?;
        if !self.is_complete(start, end, durable_lsn, self.versions.wal_start())? {
            return Ok(false);
        }
        self.open_files()?;
        if has_changed {
            let (start, durable_lsn) = (self.versions.wal_start(), self.versions.durable_lsn());
            let end = self.with_wal(|it| it.wal.read(&*it.disk, &it.context.directory))?;
            let later_start = self.read_manifest()?.edits.iter().rev().find_map(|it| it.wal_start);
            if !self.is_complete(start, end, durable_lsn, later_start.unwrap_or(start))? {
                return Ok(false);
            }
        }
        self.with_wal(|it| it.wal.insert(end.lsn, &it.versions, &it.context.directory))?;
        self.versions.timeline().add_mark_now(self.last_sequence());
        self.versions.timeline().discard_old_marks();
        Ok(true)
    }

    /// Runs an operation on the WAL mirror, and restarts the mirror if it fails.
    fn with_wal<T>(&mut self, operation: impl FnOnce(&mut Secondary) -> Result<T>) -> Result<T> {
        operation(self).inspect_err(|_| self.wal.restart(self.versions.wal_start()))
    }

    /// Returns true if a read of the WAL that stopped at `end` has reached the real end. `start`
    /// and `durable_lsn` come from the manifest before the read, and `later_start` from the one
    /// after.
    fn is_complete(
        &self,
        start: WalStart,
        end: TailEnd,
        durable_lsn: u64,
        later_start: WalStart,
    ) -> Result<bool> {
        if later_start.epoch != start.epoch || later_start.lsn > end.lsn {
            return Ok(false);
        }
        let durable_lsn = durable_lsn.max(end.durable_lsn);
        if durable_lsn > end.lsn {
            let detail = format!(
                "the WAL ends at LSN {}, but everything below LSN {durable_lsn} was acknowledged \
                 as durable",
                end.lsn
            );
            return Err(Error::corruption(&self.context.directory, end.lsn, detail));
        }
        Ok(true)
    }

    /// Returns the edits that `versions` lacks.
    fn read_manifest(&self) -> Result<ManifestContents> {
        let TableContext { disk, directory, .. } = &*self.context;
        manifest::read_after(disk, directory, self.position)?.ok_or_else(|| {
            let detail =
                format!("{} is missing; the database may have been destroyed", name::CURRENT);
            Error::NotADatabase { path: directory.clone(), detail }
        })
    }

    /// Applies the manifest's new edits. Returns false if there are none.
    fn follow_manifest(&mut self) -> Result<bool> {
        let contents = self.read_manifest()?;
        if contents.edits.is_empty() {
            return Ok(false);
        }
        (self.position, self.has_new_edits) = (None, true);
        self.versions.follow(&contents)?;
        self.position = Some(contents.position);
        self.wal.discard_before(self.versions.wal_start());
        Ok(true)
    }

    /// Opens the files of the versions that have changed, before the primary can delete them.
    fn open_files(&mut self) -> Result<()> {
        let TableContext { directory, direct, .. } = &*self.context;
        let (mut opened_versions, mut opened_files) = (Versions::default(), Vec::new());
        let mut first_error = None;
        for (id, version) in self.versions.versions().entries() {
            if self.opened_versions.get(id).is_some_and(|opened| Arc::ptr_eq(opened, version)) {
                opened_versions.insert(id, Arc::clone(version));
                continue;
            }
            let mut files = Vec::new();
            for file in version.files() {
                let path = file.path(directory);
                match self.disk.retain(&path, *direct) {
                    Ok(opened) => files.push(opened),
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        first_error.get_or_insert_with(|| missing_file_error(file, directory));
                    }
                    Err(error) => return Err(Error::io("open", &path, error)),
                }
            }
            match first_error {
                None => opened_versions.insert(id, self.versions.keep_files_open(id, files)),
                Some(_) => opened_files.append(&mut files),
            }
        }
        (self.opened_versions, self.opened_files) = (opened_versions, opened_files);
        first_error.map_or(Ok(()), Err)
    }
}

impl DbInner {
    /// Implements [`Db::catch_up`](crate::Db::catch_up).
    pub(crate) fn catch_up(&self, secondary: &mut Secondary) -> Result<()> {
        secondary.advance()?;
        let (has_new_edits, sequence) = (secondary.has_new_edits, secondary.last_sequence());
        let mut versions = self.versions.lock();
        if has_new_edits {
            *versions = secondary.copy_versions();
            self.update_data_size(&versions);
        }
        let state = ReadState {
            active: Arc::clone(&self.current.state().active),
            frozen: secondary.generations(),
            versions: versions.versions(),
        };
        self.current.switch(state, sequence);
        drop(versions);
        if has_new_edits {
            secondary.disk.keep_retained_open();
        }
        self.update_memtable_charge();
        Ok(())
    }
}
