//! Exports a key range to SST files that another database can ingest.
//!
//! Guarantees:
//! 1. The files contain what a reader sees at one point in time: the latest values, with merge
//!    operands applied and without deleted or expired entries.
//! 2. An export that fails or is interrupted by a crash is incomplete and must not be used. After
//!    an error, its files are removed.
//! 3. The export does not change the database or fill its block cache.

use crate::base::error::{Error, IoContext, Result};
use crate::base::guard_keys::GuardKeys;
use crate::base::key::KeyspaceId;
use crate::base::options::KeyspaceOptions;
use crate::db::bulk::sst_file::{SstFile, SstFileWriter};
use crate::db::observability::span;
use crate::db::read::ReadOptions;
use crate::db::state::DbInner;
use crate::job::output::remove_files;
use crate::version::blob_scan::ValueMode;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl DbInner {
    /// Writes the entries that a cursor with `options` would return to files in `directory`,
    /// creating the directory if necessary.
    pub(crate) fn export(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        directory: &Path,
        options: &ReadOptions,
    ) -> Result<Vec<SstFile>> {
        let _span = span!("export", directory = %directory.display());
        let (keyspace_options, version) = {
            let versions = self.versions.lock();
            let state = versions.live_keyspace(keyspace);
            let state =
                state.map(|state| (state.record.options.clone(), Arc::clone(&state.version)));
            // If the keyspace was dropped, creating the cursor reports the error later.
            state.unwrap_or_default()
        };
        let disk = &self.environment.disk;
        disk.create_directory(directory).context("create", directory)?;
        let mut writer = ExportWriter {
            db: self,
            directory,
            keyspace_options: &keyspace_options,
            finished_files: Vec::new(),
        };
        let write_result = writer.write(keyspace, version.guard_keys(), options);
        if write_result.is_err() {
            let paths: Vec<&PathBuf> =
                writer.finished_files.iter().map(|file| &file.path).collect();
            remove_files(&**disk, &paths);
        }
        write_result.map(|()| writer.finished_files)
    }
}

/// Writes the files of one export. Starts a new file at each guard key (a key at which the
/// keyspace's tables are split), and when the current file reaches the keyspace's table size.
struct ExportWriter<'a> {
    db: &'a Arc<DbInner>,
    directory: &'a Path,
    keyspace_options: &'a KeyspaceOptions,
    finished_files: Vec<SstFile>,
}

impl ExportWriter<'_> {
    fn write(
        &mut self,
        keyspace: KeyspaceId,
        guard_keys: &GuardKeys,
        options: &ReadOptions,
    ) -> Result<()> {
        let mut guard_keys = guard_keys.tracker();
        let options = ReadOptions { fill_cache: false, ..options.clone() };
        let mut cursor = self.db.cursor(keyspace, &options, ValueMode::Whole)?;
        let mut has_entry = cursor.seek_to_first()?;
        while has_entry {
            let mut writer = self.create_next_file()?;
            // Advance the tracker to the file's first key.
            guard_keys.crosses_guard(cursor.key());
            loop {
                writer.put(cursor.key(), cursor.value())?;
                has_entry = cursor.next()?;
                let is_full = writer.file_bytes() >= self.keyspace_options.table_bytes;
                if !has_entry || is_full || guard_keys.crosses_guard(cursor.key()) {
                    break;
                }
            }
            self.finished_files.push(writer.finish()?);
            // Stop between files if the database is closing.
            self.db.jobs.check_open()?;
        }
        Ok(())
    }

    fn create_next_file(&self) -> Result<SstFileWriter> {
        let name = format!("{:06}.sst", self.finished_files.len() + 1);
        let path = self.directory.join(&name);
        let create_result =
            SstFileWriter::create_on(&self.db.environment.disk, &path, self.keyspace_options);
        create_result.map_err(|error| match error {
            Error::Io { source, .. } if source.kind() == ErrorKind::AlreadyExists => {
                let detail = format!(
                    "the export directory {} already contains {name:?}; remove the file or use \
                     another directory",
                    self.directory.display()
                );
                Error::invalid_option("directory", detail)
            }
            other => other,
        })
    }
}
