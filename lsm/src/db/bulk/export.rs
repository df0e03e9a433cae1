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
use crate::db::bulk::sst_file::{SortedFile, SortedFileWriter};
use crate::db::observability::span;
use crate::db::read::ReadOptions;
use crate::db::state::Engine;
use crate::job::output::remove_all;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl Engine {
    /// Writes the entries that a cursor with `options` would return to files in `directory`,
    /// creating the directory if necessary.
    pub(crate) fn export(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        directory: &Path,
        options: &ReadOptions,
    ) -> Result<Vec<SortedFile>> {
        let _span = span!("export", directory = %directory.display());
        let (settings, shape) = {
            let versions = self.versions.lock();
            let state = versions.live(keyspace);
            let state = state.map(|state| (state.record.options.clone(), Arc::clone(&state.shape)));
            state.unwrap_or_default()
        };
        let disk = &self.environment.disk;
        disk.create_directory(directory).map_err(|e| Error::io("create", directory, e))?;
        let mut files = Files { engine: self, directory, settings: &settings, done: Vec::new() };
        let written = files.write(keyspace, shape.guards(), options);
        if written.is_err() {
            let paths: Vec<&PathBuf> = files.done.iter().map(|file| &file.path).collect();
            remove_all(&**disk, &paths);
        }
        written.map(|()| files.done)
    }
}

/// Writes the files of one export. Starts a new file at each guard key, and when the current file
/// reaches the keyspace's table size.
struct Files<'a> {
    engine: &'a Arc<Engine>,
    directory: &'a Path,
    settings: &'a KeyspaceOptions,
    done: Vec<SortedFile>,
}

impl Files<'_> {
    fn write(
        &mut self,
        keyspace: KeyspaceId,
        guards: &GuardKeys,
        options: &ReadOptions,
    ) -> Result<()> {
        let mut guards = guards.walk();
        let options = ReadOptions { fill_cache: false, ..options.clone() };
        let mut cursor = self.engine.cursor(keyspace, &options)?;
        let mut is_entry = cursor.seek_to_first()?;
        while is_entry {
            let mut writer = self.next()?;
            guards.passes(cursor.key());
            loop {
                writer.put(cursor.key(), cursor.value())?;
                is_entry = cursor.next()?;
                let is_full = writer.file_bytes() >= self.settings.table_bytes;
                if !is_entry || is_full || guards.passes(cursor.key()) {
                    break;
                }
            }
            self.done.push(writer.finish()?);
            // Stop between files if the database is closing.
            self.engine.jobs.check_open()?;
        }
        Ok(())
    }

    fn next(&self) -> Result<SortedFileWriter> {
        let name = format!("{:06}.sst", self.done.len() + 1);
        let path = self.directory.join(&name);
        let created =
            SortedFileWriter::create_on(&self.engine.environment.disk, &path, self.settings);
        created.map_err(|error| match error {
            Error::Io { source, .. } if source.kind() == ErrorKind::AlreadyExists => {
                let detail = format!(
                    "the export directory {} already contains {name:?}; remove the file or use another directory",
                    self.directory.display()
                );
                Error::invalid_option("directory", detail)
            }
            other => other,
        })
    }
}
