//! A target in memory, with the faults that [`Store`] allows.

use super::chance::{below, count, fires, travel};
use super::invariants::Invariants;
use super::snapshot::Snapshot;
use crate::format::file::{CATALOGS, FILES};
use crate::storage::Store;
use crate::{ErrorKind, Key, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct State {
    pub(crate) contents: Snapshot,
    pub(crate) invariants: Invariants,
    pub(crate) is_down: bool,
    pub(crate) is_full: bool,
    pub(crate) quota_bytes: Option<usize>,
    pub(crate) denies_deletes: bool,
    pub(crate) ignores_conditions: bool,
    /// The failed puts, and without contents the deletes, that will still take effect.
    late: Vec<(Instant, String, Option<Bytes>)>,
}

impl State {
    pub(crate) fn used_bytes(&self) -> usize {
        self.contents.files.values().map(Bytes::len).sum()
    }

    fn apply(&mut self, name: &str, contents: Option<Bytes>) -> bool {
        match (contents, self.contents.files.get(name)) {
            (Some(new), Some(old)) if !self.ignores_conditions => return new == old,
            (Some(new), _) => {
                count("stored bytes", new.len() as u64);
                self.contents.files.insert(name.to_owned(), new);
            }
            (None, _) => count("deleted file", self.contents.files.remove(name).is_some().into()),
        }
        self.invariants.check(&self.contents, name);
        true
    }

    fn mutate(&mut self, name: &str, contents: Option<Bytes>) -> Result<bool> {
        if fires(if contents.is_some() { "late put" } else { "late delete" }, 60) {
            let time = Instant::now() + Duration::from_millis(below(100 << below(8)));
            self.late.push((time, name.to_owned(), contents));
            return Err(ErrorKind::Unavailable.with_message("timeout"));
        }
        let is_applied = self.apply(name, contents);
        fail_if(fires("error after the effect", 60), "reset").map(|()| is_applied)
    }

    pub(super) fn apply_late_requests(&mut self) {
        let due = Vec::from_iter(self.late.extract_if(.., |it| it.0 <= Instant::now()));
        for (_, name, contents) in due {
            self.apply(&name, contents);
        }
    }
}

pub(super) fn fail_if(condition: bool, message: &str) -> Result<()> {
    if condition { Err(ErrorKind::Unavailable.with_message(message)) } else { Ok(()) }
}

#[derive(Clone, Default)]
pub(crate) struct Bucket(Arc<Mutex<State>>);

impl Bucket {
    pub(crate) fn with_key(key: Option<Key>) -> Bucket {
        let bucket = Bucket::default();
        bucket.lock().contents.key = key;
        bucket
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    async fn request<T>(&self, serve: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
        travel().await;
        let is_down = self.lock().is_down;
        count("request in an outage", is_down.into());
        fail_if(is_down || fires("error before the effect", 100), "the bucket is down")?;
        let result = serve(&mut self.lock());
        travel().await;
        result
    }
}

#[async_trait]
impl Store for Bucket {
    fn describe(&self, name: &str) -> String {
        self.lock().contents.describe(name)
    }

    async fn get(&self, name: &str, bytes_max: u64) -> Result<Bytes> {
        self.request(|state| state.contents.read(name, bytes_max)).await
    }

    async fn create(&self, name: &str, contents: Bytes) -> Result<bool> {
        self.request(|state| {
            count("put in a full bucket", state.is_full.into());
            let is_exceeded = |quota| state.used_bytes() + contents.len() > quota;
            fail_if(
                state.is_full || state.quota_bytes.is_some_and(is_exceeded),
                "the bucket is full",
            )?;
            state.mutate(name, Some(contents))
        })
        .await
    }

    /// The listing has 2 pages, so it is neither sorted nor atomic.
    fn list(&self, directory: &str) -> BoxStream<'static, Result<(String, u64)>> {
        count("sweep", (directory == FILES).into());
        count("listing of catalogs", (directory == CATALOGS).into());
        let pages = [0, 1].map(|page| (page, self.clone(), directory.to_owned()));
        let pages = stream::iter(pages).then(|(page, bucket, directory)| async move {
            let mut names = bucket.request(|state| Ok(state.contents.names(&directory))).await?;
            names.retain(|(name, _)| name.as_bytes()[name.len() - 1] % 2 == page);
            Result::Ok(stream::iter(names).map(Ok))
        });
        pages.try_flatten().boxed()
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        fail_if(self.lock().denies_deletes, "access denied")?;
        self.request(|state| names.iter().try_for_each(|it| state.mutate(it, None).map(drop))).await
    }
}
