//! Exports a key range to SST files that another database can ingest.
//!
//! Guarantees:
//! 1. The files contain what a reader sees at one point in time: the latest values, with merge
//!    operands applied and without deleted or expired entries.
//! 2. An export that fails or is interrupted by a crash is incomplete and must not be used. After
//!    an error, its files are removed.
//! 3. The export does not change the database or fill its block cache.

use crate::base::error::{Error, Result};
use crate::base::guard_keys::GuardKeys;
use crate::base::key::KeyspaceId;
use crate::base::options::KeyspaceOptions;
use crate::db::bulk::sst_file::{SstFile, SstFileWriter};
use crate::db::observability::span;
use crate::db::read::ReadOptions;
use crate::db::state::DbInner;
use crate::job::output::remove_all;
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
        let (settings, shape) = {
            let versions = self.versions.lock();
            let state = versions.live(keyspace);
            let state =
                state.map(|state| (state.record.options.clone(), Arc::clone(&state.version)));
            // If the keyspace was dropped, creating the cursor reports the error later.
            state.unwrap_or_default()
        };
        let disk = &self.environment.disk;
        disk.create_directory(directory).map_err(|e| Error::io("create", directory, e))?;
        let mut files =
            ExportWriter { engine: self, directory, settings: &settings, finished: Vec::new() };
        let written = files.write(keyspace, shape.guards(), options);
        if written.is_err() {
            let paths: Vec<&PathBuf> = files.finished.iter().map(|file| &file.path).collect();
            remove_all(&**disk, &paths);
        }
        written.map(|()| files.finished)
    }
}

/// Writes the files of one export. Starts a new file at each guard key (a key at which the
/// keyspace's tables are split), and when the current file reaches the keyspace's table size.
struct ExportWriter<'a> {
    engine: &'a Arc<DbInner>,
    directory: &'a Path,
    settings: &'a KeyspaceOptions,
    finished: Vec<SstFile>,
}

impl ExportWriter<'_> {
    fn write(
        &mut self,
        keyspace: KeyspaceId,
        guards: &GuardKeys,
        options: &ReadOptions,
    ) -> Result<()> {
        let mut guards = guards.tracker();
        let options = ReadOptions { fill_cache: false, ..options.clone() };
        let mut cursor = self.engine.cursor(keyspace, &options)?;
        let mut has_entry = cursor.seek_to_first()?;
        while has_entry {
            let mut writer = self.create_next_file()?;
            // Advance the tracker to the file's first key.
            guards.crosses_guard(cursor.key());
            loop {
                writer.put(cursor.key(), cursor.value())?;
                has_entry = cursor.next()?;
                let is_full = writer.file_bytes() >= self.settings.table_bytes;
                if !has_entry || is_full || guards.crosses_guard(cursor.key()) {
                    break;
                }
            }
            self.finished.push(writer.finish()?);
            // Stop between files if the database is closing.
            self.engine.jobs.check_open()?;
        }
        Ok(())
    }

    fn create_next_file(&self) -> Result<SstFileWriter> {
        let name = format!("{:06}.sst", self.finished.len() + 1);
        let path = self.directory.join(&name);
        let created = SstFileWriter::create_on(&self.engine.environment.disk, &path, self.settings);
        created.map_err(|error| match error {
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
