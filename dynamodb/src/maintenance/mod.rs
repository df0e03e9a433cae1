//! The background work of a node. It is derived from stored state, and safe to run on several nodes
//! at once, so nothing is handed over when a node fails.
//!
//! | part | job | runs on |
//! | --- | --- | --- |
//! | `listing` | follows the catalog | every node |
//! | `sweep` | ships the writes that global indexes lack | a replica of each slot |
//! | `expiry` | deletes items whose TTL has passed | a replica of each slot |
//! | `backfill` | builds new indexes | a replica of the catalog |
//! | `shards` | splits the shards of streams after their tablets | a replica of the catalog |
//! | `restore` | copies tables from the archive | a replica of the catalog |
//! | `garbage` | deletes the records of deleted tables and indexes | a replica of the catalog |

mod backfill;
mod expiry;
mod garbage;
mod listing;
mod pacing;
mod restore;
mod rewrite;
mod shards;
mod sweep;

use crate::base::host::Host;
use crate::store::{Store, Stores};
use listing::Listing;
use pacing::Pacing;
use restore::Restores;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinError, JoinSet};

/// Maintains all keyspaces with tables, until the future is dropped.
pub(crate) async fn run(stores: &Stores) -> Infallible {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<_, (Arc<Store>, AbortHandle)>::new();
    loop {
        let mut previous = std::mem::take(&mut running);
        for store in stores.all() {
            let id = store.records.keyspace;
            let is_running = previous
                .get(&id)
                .is_some_and(|it| Arc::ptr_eq(&it.0, &store) && !it.1.is_finished());
            let task = is_running.then(|| previous.remove(&id)).flatten();
            let start =
                || (Arc::clone(&store), tasks.spawn(maintain(store, Arc::clone(&stores.host))));
            running.insert(id, task.unwrap_or_else(start));
        }
        previous.into_values().for_each(|(_, task)| task.abort());
        while let Some(ended) = tasks.try_join_next() {
            // The next round restarts the task. One table must not stop every node in turn.
            if let Some(error) = ended.err().filter(JoinError::is_panic) {
                tracing::error!(%error, "the maintenance of a keyspace has failed, and restarts");
                stores.host.report_panic(&error.to_string());
            }
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn maintain(store: Arc<Store>, host: Arc<dyn Host>) {
    let (store, listing) = (&*store, &Listing::default());
    let every = |job, interval_ms| Pacing::new(&*host, &store.name, job, interval_ms);
    let restores = &Restores::default();
    let restore = || every("restore tables", 500).repeat(|| restores.run(store, listing.work()));
    tokio::join!(
        every("list the tables", 500).repeat(|| listing.update(store)),
        every("update global indexes", 2000).repeat(|| sweep::run(store, listing.work())),
        every("delete expired items", 1000).repeat(|| expiry::run(store, listing.work())),
        every("build indexes", 250).repeat(|| backfill::run(store, listing.work())),
        every("split stream shards", 250).repeat(|| shards::run(store, listing.work())),
        every("purge deleted tables", 2000).repeat(|| garbage::run(store, listing.work())),
        // One large table does not delay the others.
        restore(),
        restore(),
    );
}
