//! A prefix in S3, in which a cluster backup is built in place. Its manifest marks it as complete.

use super::Partial;
use crate::backup::folder::Folder;
use crate::backup::lease::{HEARTBEAT, LOCK, Lease};
use crate::backup::manifest::{MANIFEST, Manifest, PLAN};
use crate::base::exit::{Exit, Result};
use crate::base::system::run_blocking;
use futures_util::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use treering_archive::MARKER;
use treering_archive::storage::{Bucket, Store};

/// More than any backup has, even with a file for each keyspace and node.
const LISTED_COUNT_MAX: usize = 1 << 19;

/// A [`Folder::Bucket`] and its fields.
pub(crate) struct PartialPrefix<'a> {
    pub(crate) folder: &'a Folder,
    pub(crate) bucket: &'a Bucket,
    pub(crate) lease: &'a Lease,
}

impl PartialPrefix<'_> {
    async fn sizes(&self) -> Result<BTreeMap<String, u64>> {
        Ok(self.bucket.list("").take(LISTED_COUNT_MAX).try_collect().await?)
    }

    async fn create(&self, name: &str, manifest: &Manifest) -> Result<()> {
        self.lease.check().await?;
        match self.bucket.create(name, manifest.encode().into()).await? {
            true => Ok(()),
            false => Err(Exit::Failed.with_message(format!(
                "another process has written {}; choose another prefix",
                self.bucket.describe(name)
            ))),
        }
    }
}

impl Partial for PartialPrefix<'_> {
    fn folder(&self) -> Folder {
        self.folder.clone()
    }

    async fn plan(&self) -> Result<Option<Manifest>> {
        let (files, folder) = (self.sizes().await?, self.folder());
        let contents = if files.contains_key(MANIFEST) {
            "a complete backup"
        } else if files.contains_key(MARKER) {
            "an archive"
        } else if files.contains_key(PLAN) {
            return run_blocking(move || Manifest::read(&folder, PLAN).map(Some)).await;
        } else if files.keys().any(|name| name != LOCK && name != HEARTBEAT)
            || self.bucket.has_subdirectories().await?
        {
            "other files"
        } else {
            return Ok(None);
        };
        Err(Exit::Usage
            .with_message(format!("{folder} already holds {contents}; choose a new prefix")))
    }

    async fn begin(&self, plan: &Manifest) -> Result<()> {
        self.create(PLAN, plan).await
    }

    async fn commit(&self, manifest: &Manifest) -> Result<()> {
        let sizes = self.sizes().await?;
        let changed =
            manifest.files().filter(|(_, it)| sizes.get(&it.name()) != Some(&it.summary.bytes));
        let changed = Vec::from_iter(changed.map(|(_, file)| file.name()));
        if let Some(file) = changed.first().map(|name| self.bucket.describe(name)) {
            // The next run would accept any file that is well-formed.
            self.folder.delete(changed).await?;
            return Err(Exit::Failed.with_message(format!(
                "another process has replaced or deleted {file}; run the same command to resume"
            )));
        }
        self.create(MANIFEST, manifest).await?;
        // The backup is complete, and every command ignores a plan next to a manifest.
        let _ = self.bucket.delete(vec![PLAN.into()]).await;
        Ok(())
    }
}
