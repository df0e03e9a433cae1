//! Reads a keyspace at a point in time. It needs no cluster, and never changes the target.

mod downloads;
mod point;
mod selection;

pub use point::{Point, ReadOptions};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::format_time;
use crate::format::catalog::{Catalog, Marker};
use crate::format::envelope::Key;
use crate::format::file::{FILES, File, MARKER};
use crate::format::window::Window;
use crate::format::windows::KeyspaceReport;
use crate::repository::damage::lost_periods;
use crate::repository::inventory::Inventory;
use crate::repository::{READ_DEPTH, Repository, catalogs};
use crate::storage::Store;
use futures_util::{StreamExt, TryStreamExt, stream};
use selection::Selected;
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

    /// Returns whether the bucket keeps deleted files as old versions.
    pub fn is_versioned(&self) -> bool {
        self.repository.store.is_versioned()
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
            let last_true_ms = self.catalog.last_true_ms(selected.keyspace, selected.chain);
            let mut point = Point::load(self.repository.clone(), selected).await?;
            point.loss = last_true_ms.filter(|it| *it < point.at_ms).map(|last_ms| {
                format!(
                    "keyspace {:?} may lack writes after {}, because the clocks were ahead then",
                    point.definition.name,
                    format_time(last_ms)
                )
            });
            points.push(point);
        }
        Ok(points)
    }

    /// Returns the latest time before the [`Archive::points`] that need a bad file, unless one of
    /// their keyspaces has none. Files are bad if they are missing or truncated, or if the `error`
    /// of a restore names them.
    pub async fn last_intact_ms(
        &self,
        name: Option<&str>,
        at_ms: Option<u64>,
        error: &str,
    ) -> Result<Option<u64>> {
        let listing = self.repository.store.list(FILES);
        let files = listing.try_filter_map(async |(name, bytes)| Ok(File::parse(&name, bytes)));
        let files: BTreeSet<File> = files.try_collect().await?;
        let is_bad = |file: &File| !files.contains(file) || error.contains(&file.name());
        let mut times = Vec::new();
        for Selected { keyspace, at_ms, .. } in selection::select(&self.catalog, name, at_ms)? {
            let mut last_ms = None;
            for (window, chain) in self.catalog.windows(keyspace) {
                let lost = lost_periods(&self.repository, chain, &is_bad).await?;
                let parts = Window { last_ms: window.last_ms.min(at_ms), ..window }.without(&lost);
                last_ms = last_ms.max(parts.last().map(|part| part.last_ms));
            }
            times.extend((last_ms != Some(at_ms)).then_some(last_ms));
        }
        Ok(times.into_iter().min().flatten())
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
