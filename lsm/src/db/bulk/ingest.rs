//! Ingests SST files: adds them to a keyspace as tables, atomically and with one sequence number.
//!
//! ```text
//! read metadata → verify → link or copy into the directory → sync
//!   → take commit lock → freeze memtables, flush overlapping ones → sync WAL → write manifest
//!   → publish read state with a new active generation → release commit lock
//! ```
//!
//! Guarantees:
//! 1. An ingest is an ordinary commit. A reader or snapshot sees all of it or none of it, and
//!    always sees a prefix of the commit order. For this reason the new read state also has a new
//!    active generation (set of memtables), so that a reader with the old read state sees no later
//!    commit.
//! 2. On return, the ingest and all earlier logged commits are durable. The WAL is synced before
//!    the manifest records the ingest's sequence number.
//! 3. When a file is installed, no memtable contains a key in its key range. This preserves the
//!    newest-first order of memtables, L0 and deeper levels. No memtable contains a range tombstone
//!    for the keyspace either, so every range tombstone up to the newest entry of any table is in
//!    the manifest (see [`TableInfo::applied`]).
//! 4. The source files are not modified. After a crash before the manifest write, the database
//!    contains none of their data. The same holds after an error, unless the manifest write itself
//!    failed with an unknown outcome.
//!
//! Writers are blocked while the commit lock is held. That normally covers one WAL sync and one
//! manifest sync. It also covers a flush if concurrent writes overlap the files' key ranges.

use crate::base::error::{Error, IoContext, Result};
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::db::observability::span;
use crate::db::state::DbInner;
use crate::db::state::Reservation;
use crate::db::write::ExternalTables;
use crate::file::copy::copy;
use crate::file::name;
use crate::file::table_reader::TableReader;
use crate::format::table_info::TableInfo;
use crate::io::OpenMode;
use crate::job::output::remove_files;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Options for [`Keyspace::ingest`](crate::Keyspace::ingest).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct IngestOptions {
    /// Whether to read each file in full before ingesting it, verifying its checksums, key order,
    /// index and filter. Defaults to `true`.
    ///
    /// If `false`, corruption is still detected later, because each block is verified when it is
    /// read.
    pub verify: bool,
    /// Whether to copy the files even if they could be hard-linked. Defaults to `false`.
    ///
    /// Set this if the source files may be modified later: the database shares a linked file, so
    /// writing to it corrupts the database. Deleting a source file is always safe.
    pub copy: bool,
}

impl Default for IngestOptions {
    fn default() -> Self {
        IngestOptions { verify: true, copy: false }
    }
}

/// A file to be ingested.
struct SourceFile {
    path: PathBuf,
    /// The metadata stored in the file.
    info: TableInfo,
}

impl DbInner {
    /// Implements [`Keyspace::ingest`](crate::Keyspace::ingest).
    pub(crate) fn ingest(
        &self,
        keyspace: KeyspaceId,
        paths: &[PathBuf],
        options: &IngestOptions,
    ) -> Result<SequenceNumber> {
        let _span = span!("ingest", keyspace = keyspace.0, files = paths.len());
        self.check_writable()?;
        if paths.is_empty() {
            return Ok(self.current.visible_sequence());
        }
        let _file_operation = self.begin_file_operation()?;
        let sources = self.read_ingest_sources(paths)?;
        if options.verify {
            sources.iter().try_for_each(|source| self.verify_source(source))?;
        }
        let bytes = sources.iter().map(|source| source.info.file_bytes).sum();
        let mut created_paths = Vec::new();
        let (tables, _reservation) = self
            .link_or_copy_sources(&sources, options.copy, &mut created_paths)
            .inspect_err(|_| remove_files(&*self.environment.disk, &created_paths))?;
        let tables = tables.into_iter().map(|info| (keyspace, info)).collect();
        let external = ExternalTables { tables, range_tombstones: Vec::new(), created_paths };
        let edit = self.install_external_tables(external, || Ok::<(), Error>(()))?;

        self.write_counters.record_ingest(edit.added_tables.len() as u64, bytes);
        self.notify_ingested(&edit);
        self.events.dispatch_pending();
        Ok(edit.last_sequence.unwrap_or(0))
    }

    /// Reads each file's metadata and returns the files in key order. Fails if a file was not
    /// created for ingestion or if two files overlap.
    fn read_ingest_sources(&self, paths: &[PathBuf]) -> Result<Vec<SourceFile>> {
        let disk = &self.environment.disk;
        let read_source = |path: &PathBuf| {
            if !TableReader::is_table(disk, path)? {
                let detail = format!(
                    "{} is not an SST file or is truncated; ingest files created by SstFileWriter \
                     or Keyspace::export",
                    path.display()
                );
                return Err(Error::invalid_option("files", detail));
            }
            let info = TableReader::info_from_file(disk, path)?;
            // Reject tables from a database. A last-level table may have only zero sequence
            // numbers, so also check `applied`, the sequence number up to which range tombstones
            // have been applied to it. Newer range tombstones exist only in its database's
            // manifest, and ingesting the table would resurrect the keys that they delete.
            let is_from_database =
                info.sequence_max != 0 || info.applied != 0 || info.blob_count != 0;
            if is_from_database || info.entry_count == 0 {
                let detail = format!(
                    "{} is a table file from a database directory; ingest files created by \
                     SstFileWriter or Keyspace::export",
                    path.display()
                );
                return Err(Error::invalid_option("files", detail));
            }
            Ok(SourceFile { path: path.clone(), info })
        };
        let mut sources = paths.iter().map(read_source).collect::<Result<Vec<_>>>()?;
        tiny_sort::stable::sort_by(&mut sources, |a, b| a.info.smallest.cmp(&b.info.smallest));
        match sources.windows(2).find(|pair| pair[0].info.largest >= pair[1].info.smallest) {
            None => Ok(sources),
            Some(pair) => {
                let detail = format!(
                    "the key ranges of {} and {} overlap; ingest them in separate calls, oldest \
                     first",
                    pair[0].path.display(),
                    pair[1].path.display()
                );
                Err(Error::invalid_option("files", detail))
            }
        }
    }

    /// Reads the whole file and verifies it.
    fn verify_source(&self, source: &SourceFile) -> Result<()> {
        self.jobs.check_open()?;
        let (disk, table_context) = (&self.environment.disk, &self.table_context);
        // The file is read once, sequentially, so bypass the page cache.
        let direct_io = true;
        let (path, info) = (&source.path, &source.info);
        let cache = Arc::clone(&table_context.cache);
        let reader = TableReader::open(disk, path, info, direct_io, cache, &table_context.budget)?;
        reader.verify().map(drop)
    }

    /// Links or copies the files into the database directory, reserves their space and makes them
    /// durable. Appends each target path to `created_paths`, so that the caller can clean up after
    /// an error.
    fn link_or_copy_sources(
        &self,
        sources: &[SourceFile],
        must_copy: bool,
        created_paths: &mut Vec<PathBuf>,
    ) -> Result<(Vec<TableInfo>, Reservation<'_>)> {
        let (disk, directory) = (&self.environment.disk, &self.directory);
        let record = |error: &Error| self.record_job_error(error);
        let (mut tables, mut copies, mut linked_bytes) = (Vec::new(), Vec::new(), 0);
        for SourceFile { path, info } in sources {
            self.jobs.check_open()?;
            let number = self.jobs.new_file_number();
            let target = name::table(directory, number);
            created_paths.push(target.clone());
            match !must_copy && self.try_hard_link(path, &target).inspect_err(record)? {
                true => linked_bytes += info.file_bytes,
                false => copies.push((path, target)),
            }
            // The sequence number is 0 for now. The real one is assigned at commit.
            tables.push(info.clone().ingested_as(number.0, 0));
        }
        let sizes = sources.iter().map(|source| source.info.file_bytes);
        let reservation = self.admit_ingest(sizes, linked_bytes)?;
        for (path, target) in copies {
            copy(disk, path, &target, || self.jobs.check_open()).inspect_err(record)?;
        }
        disk.sync_directory(directory).context("sync", directory).inspect_err(record)?;
        Ok((tables, reservation))
    }

    /// Hard-links `from` to `to` and syncs the file's data. Returns `false` if the link is not
    /// supported, not permitted or crosses file systems, in which case the caller must copy the
    /// file.
    fn try_hard_link(&self, from: &Path, to: &Path) -> Result<bool> {
        let disk = &self.environment.disk;
        if let Err(error) = disk.hard_link(from, to) {
            let fallback_errors =
                [libc::EXDEV, libc::EPERM, libc::EACCES, libc::EOPNOTSUPP, libc::EMLINK];
            return match error.raw_os_error() {
                Some(code) if fallback_errors.contains(&code) => Ok(false),
                _ => Err(Error::io("link", from, error)),
            };
        }
        // The file's creator may not have synced it.
        let file = disk.open(to, OpenMode::READ).context("open", to)?;
        file.sync_data().context("sync", to)?;
        Ok(true)
    }
}
