//! The operations on a bucket.

use super::client::{Client, transfer_time};
use super::config::{Config, Environment};
use super::download::{Download, ObjectReader};
use super::failure::Failure;
use super::upload::ObjectWriter;
use crate::base::error::{ErrorKind, Result};
use crate::storage::name;
use crate::storage::store::{Store, check_size};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::{ObjectStore, PutMode};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::runtime::Handle;

/// The most keys that S3 lists or deletes in one request.
const PAGE_COUNT: usize = 1000;
/// A short first page needs little time, so a listing soon detects a server that does not respond.
const FIRST_PAGE_COUNT: usize = 100;

/// Returns the additional time for a request that lists or deletes `key_count` keys.
fn page_time(key_count: usize) -> Duration {
    Duration::from_millis(50 * key_count.saturating_sub(FIRST_PAGE_COUNT) as u64)
}

/// A part of a listing.
struct Page {
    files: Vec<(String, u64)>,
    has_subdirectories: bool,
    /// The token of the next page.
    next: Option<String>,
}

/// The objects under a prefix of an S3 bucket. A name may have any number of `/`.
#[derive(Clone)]
pub struct Bucket(Arc<Client>);

impl Bucket {
    pub(in crate::storage) fn open(
        bucket: &str,
        prefix: &str,
        config: &Config,
        environment: Environment<'_>,
    ) -> Result<Bucket> {
        match Client::new(bucket, prefix, config, environment) {
            Ok(client) => Ok(Bucket(Arc::new(client))),
            Err(error) => Err(error.kind.with_message(format!("{error}; {}", config.origin()))),
        }
    }

    /// Creates or replaces an object atomically.
    pub async fn put(&self, name: &str, contents: Bytes) -> Result<()> {
        self.0.put(name, contents).await
    }

    /// Starts to read an object, or fails with `Missing`. This call and the reader block, and
    /// require another thread to drive `runtime`.
    pub fn reader(&self, runtime: &Handle, name: &str) -> Result<ObjectReader> {
        ObjectReader::open(&self.0, runtime, name)
    }

    /// Returns a writer that creates or replaces an object. The writer blocks, and requires another
    /// thread to drive `runtime`.
    pub fn writer(&self, runtime: &Handle, name: &str) -> ObjectWriter {
        ObjectWriter::new(&self.0, runtime, name)
    }

    /// Returns true if the name of any object has a `/`.
    pub async fn has_subdirectories(&self) -> Result<bool> {
        let mut page = self.list_page("", None).await?;
        while !page.has_subdirectories && page.next.is_some() {
            page = self.list_page("", page.next).await?;
        }
        Ok(page.has_subdirectories)
    }

    async fn list_page(&self, directory: &str, token: Option<String>) -> Result<Page> {
        let client = &self.0;
        let prefix = name::join(&client.prefix, directory);
        let prefix = if prefix.is_empty() { prefix } else { prefix + "/" };
        let key_count = if token.is_some() { PAGE_COUNT } else { FIRST_PAGE_COUNT };
        let options = PaginatedListOptions {
            delimiter: Some("/".into()),
            max_keys: Some(key_count),
            page_token: token,
            ..PaginatedListOptions::default()
        };
        let request = || client.s3.list_paginated(Some(&prefix), options.clone());
        let page = client.send(page_time(key_count), request).await;
        let page = page.map_err(|it| client.error("list", directory, it))?;
        let next = page.page_token.filter(|it| !it.is_empty());
        if next.is_some() && next == options.page_token {
            return Err(client.error("list", directory, Failure::Malformed));
        }
        // This skips the object with which a console marks a folder, whose key has lost its `/`.
        let files = page.result.objects.iter().filter_map(|object| {
            Some((object.location.as_ref().strip_prefix(&prefix)?.to_owned(), object.size))
        });
        let has_subdirectories = !page.result.common_prefixes.is_empty();
        Ok(Page { files: files.collect(), has_subdirectories, next })
    }
}

#[async_trait]
impl Store for Bucket {
    fn describe(&self, name: &str) -> String {
        self.0.describe(name)
    }

    fn is_versioned(&self) -> bool {
        self.0.server.is_versioned.load(Relaxed)
    }

    async fn get(&self, name: &str, bytes_max: u64) -> Result<Bytes> {
        let download = Download::start(&self.0, name).await?;
        check_size(&self.describe(name), download.size_bytes(), bytes_max)?;
        download.collect().await
    }

    async fn create(&self, name: &str, contents: Bytes) -> Result<bool> {
        let (client, key, bytes) = (&self.0, self.0.key(name)?, contents.len() as u64);
        let request = || client.s3.put_opts(&key, contents.clone().into(), PutMode::Create.into());
        match client.send(transfer_time(bytes), request).await {
            Ok(_) => return Ok(true),
            Err(failure) if failure.is_false_condition() => {}
            Err(failure) => return Err(client.error("write", name, failure)),
        }
        // The object may come from an earlier attempt whose response was lost.
        match self.get(name, bytes).await {
            Err(error) if error.kind == ErrorKind::Corrupt => Ok(false),
            Err(error) if error.kind == ErrorKind::Missing => {
                let message = format!("{} was deleted during its upload", self.describe(name));
                Err(ErrorKind::Unavailable.with_message(message))
            }
            stored => Ok(stored? == contents),
        }
    }

    fn list(&self, directory: &str) -> BoxStream<'static, Result<(String, u64)>> {
        let first = Some((self.clone(), directory.to_owned(), None));
        let pages = stream::try_unfold(first, |page| async move {
            let Some((bucket, directory, token)) = page else { return Result::Ok(None) };
            let Page { files, next, .. } = bucket.list_page(&directory, token).await?;
            Ok(Some((stream::iter(files).map(Ok), next.map(|it| (bucket, directory, Some(it))))))
        });
        pages.try_flatten().boxed()
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        let client = &self.0;
        let keys: Vec<_> = names.iter().map(|it| client.key(it)).collect::<Result<_>>()?;
        for page in keys.chunks(PAGE_COUNT) {
            let request = || {
                let keys = stream::iter(page.to_vec()).map(Ok).boxed();
                client.s3.delete_stream(keys).try_collect::<Vec<_>>()
            };
            let result = client.send(page_time(page.len()), request).await;
            result.map_err(|it| client.error("delete from", "", it))?;
        }
        Ok(())
    }
}
