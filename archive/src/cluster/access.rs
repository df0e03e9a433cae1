//! Reaches the record and the target through a [`Host`].

use super::host::Host;
use super::record::Record;
use crate::base::error::Result;
use crate::repository::Repository;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// New credentials take effect within this time.
const REOPEN_INTERVAL: Duration = Duration::from_secs(30);

/// Applies `change` to the latest record. It is repeated after a conflict.
pub(crate) async fn update_record(
    host: &dyn Host,
    change: impl Fn(&mut Record) -> Result<()>,
) -> Result<()> {
    loop {
        let mut next = Record::clone(&host.record());
        change(&mut next)?;
        next.revision += 1;
        if host.replace_record(next).await? {
            return Ok(());
        }
    }
}

pub(crate) fn open(host: &dyn Host, target: &str) -> Result<Repository> {
    host.open(target).map(|(store, key)| Repository { store, key })
}

/// Keeps a target open, so that its settings and its key are not read for each request.
#[derive(Default)]
pub(crate) struct OpenTarget(Mutex<Option<(String, Instant, Repository)>>);

impl OpenTarget {
    pub(crate) fn get(&self, host: &dyn Host, target: &str) -> Result<Repository> {
        let mut cached = self.0.lock();
        if let Some((name, opened, repository)) = &*cached
            && name == target
            && opened.elapsed() < REOPEN_INTERVAL
        {
            return Ok(repository.clone());
        }
        Ok(cached.insert((target.to_owned(), Instant::now(), open(host, target)?)).2.clone())
    }

    pub(crate) fn close(&self) {
        *self.0.lock() = None;
    }
}
