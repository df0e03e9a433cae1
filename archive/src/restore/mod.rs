//! Reads a keyspace at a point in time. It needs no cluster, and never changes the target.

mod downloads;
mod point;
mod selection;

pub use point::{Point, ReadOptions};

use crate::base::error::{Error, ErrorKind, Result};
use crate::format::catalog::{Catalog, Marker};
use crate::format::envelope::Key;
use crate::format::file::MARKER;
use crate::format::windows::KeyspaceReport;
use crate::repository::inventory::Inventory;
use crate::repository::{READ_DEPTH, Repository, catalogs};
use crate::storage::Store;
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;
use std::sync::Arc;

/// An archive, as of the time at which it was opened.
pub struct Archive {
    repository: Repository,
    catalog: Catalog,
    warnings: Vec<Error>,
}

impl Archive {
    /// Reads the current catalog. Returns `None` if the target holds no archive.
    pub async fn open(store: Arc<dyn Store>, key: Option<Key>) -> Result<Option<Archive>> {
        let repository = Repository { store, key };
        let marker_error = match repository.read_json::<Marker>(MARKER).await {
            Err(error) if !error.is_bad_file() => return Err(error),
            marker => marker.err(),
        };
        let (catalog, mut warnings) = catalogs::load(&repository).await?;
        let has_marker = marker_error.as_ref().is_none_or(|it| it.kind != ErrorKind::Missing);
        warnings.extend(marker_error);
        Ok((has_marker || catalog.sequence > 0).then_some(Archive {
            repository,
            catalog,
            warnings,
        }))
    }

    /// Returns a number that distinguishes this archive from others, wherever it is copied.
    pub fn id(&self) -> u64 {
        self.catalog.archive_id
    }

    /// Returns how long points are retained, unless the archive has no catalog yet.
    pub fn keep_ms(&self) -> Option<u64> {
        (self.catalog.sequence > 0).then_some(self.catalog.keep_ms)
    }

    /// Returns when the current catalog was written, unless the archive has none yet.
    pub fn committed_ms(&self) -> Option<u64> {
        Some(self.catalog.committed_ms).filter(|it| *it > 0)
    }

    /// Returns whether the files are encrypted. Only then does [`Archive::open`] accept a key.
    pub fn is_encrypted(&self) -> bool {
        self.repository.key.is_some()
    }

    /// Extends the windows to the times that have expired but are not pruned yet, so that a restore
    /// that has begun can finish.
    #[must_use]
    pub fn including_expired(mut self) -> Archive {
        self.catalog.clock_ms = 0;
        self
    }

    /// Returns the bad files that did not prevent opening, such as the latest catalog.
    pub fn warnings(&self) -> &[Error] {
        &self.warnings
    }

    /// Describes the keyspaces.
    pub fn keyspaces(&self) -> Vec<KeyspaceReport> {
        self.catalog.reports()
    }

    /// Selects the keyspace that had `name` at a time, or all that existed then. The default time
    /// is the latest one that they have in common.
    ///
    /// Fails with `OutsideWindow` and the windows, or with `Invalid` if there is no such keyspace.
    pub async fn points(&self, name: Option<&str>, at_ms: Option<u64>) -> Result<Vec<Point>> {
        let mut points = Vec::new();
        for selected in selection::select(&self.catalog, name, at_ms)? {
            points.push(Point::load(self.repository.clone(), selected).await?);
        }
        Ok(points)
    }

    /// Reads every file of the keyspaces with `name`, or of all. Calls `report` with the size of
    /// each good file, and with the error of each bad one, including the [`Archive::warnings`].
    pub async fn verify(
        &self,
        name: Option<&str>,
        mut report: impl FnMut(Result<u64>),
    ) -> Result<()> {
        let repository = &self.repository;
        self.warnings.iter().cloned().map(Err).for_each(&mut report);
        let (mut checked, mut catalog) = (BTreeSet::new(), self.catalog.clone());
        selection::named(&catalog, name)?;
        // The cluster may prune meanwhile. A file is bad only if a later catalog still needs it.
        let mut suspects = BTreeSet::new();
        for is_last_pass in [false, true] {
            let keyspaces = catalog.keyspaces.values();
            let keyspaces =
                keyspaces.filter(|it| name.is_none_or(|name| it.definition.name == name));
            for chain in keyspaces.flat_map(|keyspace| keyspace.chains()) {
                let Inventory { mut files, mut errors } = Inventory::of(repository, chain).await?;
                files.retain(|file| !checked.contains(file));
                let reads =
                    stream::iter(files).map(async |file| repository.read(file).await.map(|_| file));
                let mut reads = reads.buffered(READ_DEPTH);
                while let Some(result) = reads.next().await {
                    match result {
                        Ok(file) => {
                            checked.insert(file);
                            report(Ok(file.bytes));
                        }
                        Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
                        Err(error) => errors.push(error),
                    }
                }
                for error in errors {
                    let is_new = suspects.insert(error.message.clone());
                    if is_last_pass && (!is_new || error.kind != ErrorKind::Missing) {
                        report(Err(error));
                    }
                }
            }
            if is_last_pass || suspects.is_empty() {
                break;
            }
            catalog = catalogs::load(repository).await?.0;
        }
        Ok(())
    }
}
