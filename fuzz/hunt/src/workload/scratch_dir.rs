//! A scratch directory outside the database, for SST ingestion, export and checkpoints.

use super::change::{Change, ChangeKind};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Db, Environment, Error, IngestOptions, KeyRange, Keyspace, KeyspaceOptions, Options,
    ReadOptions, SstFileWriter,
};

/// A scratch directory. Each operation clears it before use and after success, so leftovers from a
/// crash are harmless.
#[derive(Clone, Debug)]
pub struct ScratchDir {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
}

/// Returns the changes that can be ingested: the last put or delete of each key, sorted by key.
pub fn ingestible_changes(changes: impl IntoIterator<Item = Change>) -> Vec<Change> {
    let is_ingestible =
        |change: &Change| matches!(change.kind, ChangeKind::Put(_) | ChangeKind::Delete);
    let changes = changes.into_iter().filter(is_ingestible);
    let last_by_key: BTreeMap<Vec<u8>, Change> =
        changes.map(|change| (change.key.clone(), change)).collect();
    last_by_key.into_values().collect()
}

impl ScratchDir {
    /// Uses `directory` on `disk` as the scratch directory.
    pub fn new(disk: Arc<dyn Disk>, directory: impl Into<PathBuf>) -> ScratchDir {
        ScratchDir { disk, directory: directory.into() }
    }

    /// Uses a fixed directory on a simulated disk.
    pub fn on_sim_disk(disk: &SimDisk) -> ScratchDir {
        ScratchDir::new(Arc::new(disk.clone()), "/aside")
    }

    /// Ingests `changes`, which come from [`ingestible_changes`], as one commit. They are split
    /// over at most `files_max` SST files, each written with `keyspace_options`.
    ///
    /// # Errors
    /// Returns any storage engine error.
    pub fn ingest(
        &self,
        keyspace: &Keyspace,
        changes: &[Change],
        files_max: usize,
        keyspace_options: &KeyspaceOptions,
        ingest_options: &IngestOptions,
    ) -> Result<(), Error> {
        self.clear()?;
        let mut paths = Vec::new();
        for chunk in changes.chunks(changes.len().div_ceil(files_max).max(1)) {
            let path = self.directory.join(format!("{}.sst", paths.len()));
            let mut writer = SstFileWriter::create_on(&self.disk, &path, keyspace_options)?;
            for change in chunk {
                match &change.kind {
                    ChangeKind::Put(value) => writer.put(&change.key, value)?,
                    _ => writer.delete(&change.key)?,
                }
            }
            paths.push(writer.finish()?.path);
        }
        keyspace.ingest(&paths, ingest_options)?;
        self.clear()
    }

    /// Exports a range of `from`, read with `options`, and ingests it into `to`. Returns the number
    /// of entries.
    ///
    /// # Errors
    /// Returns any storage engine error.
    pub fn export_and_ingest(
        &self,
        from: &Keyspace,
        range: impl KeyRange,
        options: &ReadOptions,
        to: &Keyspace,
    ) -> Result<u64, Error> {
        self.clear()?;
        let files = from.export(range, &self.directory, options)?;
        let paths: Vec<_> = files.iter().map(|file| &file.path).collect();
        to.ingest(&paths, &IngestOptions::default())?;
        self.clear()?;
        Ok(files.iter().map(|file| file.entries).sum())
    }

    /// Creates a checkpoint, opens it read-only, passes it to `inspect`, and deletes it.
    ///
    /// # Errors
    /// Returns any storage engine error.
    pub fn checkpoint<T>(
        &self,
        db: &Db,
        environment: Environment,
        options: &Options,
        inspect: impl FnOnce(&Db) -> T,
    ) -> Result<T, Error> {
        self.clear()?;
        db.checkpoint(&self.directory)?;
        let copy = Db::open_read_only_in(environment, &self.directory, options.clone())?;
        let result = inspect(&copy);
        drop(copy);
        self.clear()?;
        Ok(result)
    }

    /// Creates the directory if necessary, and deletes all files in it.
    fn clear(&self) -> Result<(), Error> {
        let to_error = |error| Error::io("clear", &self.directory, error);
        self.disk.create_directory(&self.directory).map_err(to_error)?;
        let names = self.disk.list(&self.directory).map_err(to_error)?;
        names
            .iter()
            .try_for_each(|name| self.disk.remove(&self.directory.join(name)))
            .map_err(to_error)
    }
}
