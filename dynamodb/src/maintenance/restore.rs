//! Copies the items of a table from the archive into a new one.
//!
//! Every node would write the same items, so a repeated write changes nothing. The change that
//! activates the table also writes its fences, which reject the writes that are still in flight.

use super::listing::Work;
use super::pacing::{Round, for_each};
use super::rewrite;
use crate::base::archive::{ArchiveError, ReadPurpose};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::layout::{DATA, Slot, catalog};
use crate::model::schema::{Definition, PartId, Restore, RestoreState};
use crate::program::action::Action;
use crate::store::Store;
use crate::store::catalog::{Current, Table};
use crate::store::snapshot::Snapshot;
use crate::store::writes::ItemKey;
use crate::value::StoredItem;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use treering_replication::storage::{Key, Span};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failed read doubles, because each read downloads the log again.
const READ_PAUSE_MIN: Duration = Duration::from_secs(10);
const READ_PAUSE_MAX: Duration = Duration::from_secs(120);
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const FAILURES_PER_WARNING: u64 = 30;
/// The limits of one transaction, unless it has a single item.
const GROUP_COUNT_MAX: usize = 128;
const GROUP_BYTES_MAX: usize = 256 << 10;

/// The writes of one transaction, which are in one bucket.
type Group = Vec<(Key, Action)>;

/// The tables that this node is copying.
#[derive(Default)]
pub(super) struct Restores(Mutex<BTreeSet<String>>);

impl Restores {
    /// Restores one table after another. Concurrent calls take different tables.
    pub(super) async fn run(&self, store: &Store, work: Arc<Work>) -> Result<Round> {
        let mut result = Ok(Round::default());
        for name in &work.restoring {
            if is_responsible(store) && self.0.lock().insert(name.clone()) {
                result = resume(store, name).await.and(result);
                self.0.lock().remove(name);
            }
        }
        result
    }
}

fn is_responsible(Store { records, .. }: &Store) -> bool {
    records.host.maintains(records.keyspace, catalog::epoch().token())
}

/// Runs until the restore has ended, or has passed to another node.
async fn resume(store: &Store, name: &str) -> Result<()> {
    if let Some(Current { definition, epoch, .. }) = store.catalog.read(name).await?
        && let Some(restore @ Restore { state: RestoreState::Copying { last }, .. }) =
            &definition.restore
        && let Some(table) =
            store.catalog.find(name, definition.schema.buckets.table_id, epoch).await?
    {
        let job = Job { store, table, restore, last: Mutex::new(last.clone()) };
        tokio::select! {
            biased;
            () = job.keep_checkpointing() => {}
            () = job.run() => {}
        }
    }
    Ok(())
}

struct Job<'a> {
    store: &'a Store,
    table: Arc<Table>,
    restore: &'a Restore,
    /// The progress, which may be ahead of the catalog.
    last: Mutex<Option<Key>>,
}

impl Job<'_> {
    async fn keep_checkpointing(&self) {
        loop {
            sleep(CHECKPOINT_INTERVAL).await;
            let last = self.last.lock().clone();
            // After an error, the next checkpoint includes this one.
            if self.record(RestoreState::Copying { last }).await == Ok(false)
                || !is_responsible(self.store)
            {
                return;
            }
        }
    }

    /// Stores `next`, unless another node is further. Returns whether the table is still copying.
    async fn record(&self, next: RestoreState) -> Result<bool> {
        let is_own =
            |it: &Definition| it.schema.buckets == self.table.schema.buckets && it.is_copying();
        let advance = |mut table: Option<Definition>| {
            let own = table.as_mut().filter(|it| is_own(it));
            if let Some(Restore { state, .. }) = own.and_then(|it| it.restore.as_mut()) {
                match (&*state, &next) {
                    (RestoreState::Copying { last: stored }, RestoreState::Copying { last })
                        if stored >= last => {}
                    _ => *state = next.clone(),
                }
            }
            Ok(table)
        };
        let [_, new] = self.store.catalog.change(&self.table.name, &advance).await?;
        Ok(new.as_ref().is_some_and(is_own))
    }

    async fn run(&self) {
        // A read can miss a file that the archive has just replaced, so a second one must confirm.
        let mut is_suspect = false;
        let mut pause = READ_PAUSE_MIN;
        let failure = loop {
            let Err(error) = self.copy().await else { break None };
            if is_suspect && !error.is_transient() {
                let (keyspace, table) = (&self.store.name, &self.table.name);
                tracing::error!(keyspace, table, error = error.message, "a restore has failed");
                break Some(error.message);
            }
            is_suspect = !error.is_transient();
            self.warn(&error);
            sleep(pause).await;
            pause = READ_PAUSE_MAX.min(2 * pause);
        };
        let outcome = || match failure.clone() {
            None => RestoreState::Complete { since_ms: self.store.records.host.now_ms() },
            Some(cause) => RestoreState::Failed { cause },
        };
        self.retry(|| self.record(outcome())).await;
    }

    /// Copies the remaining items. It fails only if they cannot be read.
    async fn copy(&self) -> Result<()> {
        let Restore { ref source_name, source, at_ms, .. } = *self.restore;
        let archive = self.store.records.host.archive();
        let archive = archive.ok_or_else(|| ArchiveError::Lost("the cluster has none".into()))?;
        let names = (self.store.name.as_str(), source_name.as_str());
        let mut snapshot = Snapshot::open(archive, names, at_ms, self.spans(), ReadPurpose::Copy);
        while let Some(items) = snapshot.fetch().await? {
            let Some(last) = items.last().map(|it| it.0.clone()) else { continue };
            let groups = self.groups(items)?;
            self.retry(|| for_each(groups.clone(), |group| self.write(group))).await;
            *self.last.lock() = Some(last);
        }
        if snapshot.finish().is_none_or(|it| it.schema.buckets != source) {
            let message = format!("Table {source_name} did not exist at that time");
            return Err(Error::new(ErrorKind::InvalidRestoreTime, message));
        }
        Ok(())
    }

    /// Returns the spans of the source's remaining items.
    fn spans(&self) -> Vec<Span> {
        let (source, last) = (self.restore.source, self.last.lock());
        let prefix = source.prefix(DATA, Some(PartId::ITEMS));
        let rest = |slot: Slot| match &*last {
            Some(last) if slot < Slot::of(last) => None,
            Some(last) if slot == Slot::of(last) => Some(slot.prefix(&prefix).after(last.stored())),
            _ => Some(slot.prefix(&prefix)),
        };
        source.slots().filter_map(rest).collect()
    }

    fn groups(&self, items: Vec<(Key, Bytes)>) -> Result<Vec<Group>> {
        let (mut groups, mut bytes) = (Vec::<Group>::new(), 0);
        for (_, value) in items {
            let (item_bytes, item) = (value.len(), StoredItem::from_stored(value)?);
            let key = ItemKey::new(&self.table, &item.decode()?)?.stored;
            bytes += item_bytes;
            let open = groups.last_mut().filter(|group| {
                group.len() < GROUP_COUNT_MAX
                    && bytes <= GROUP_BYTES_MAX
                    && Slot::of(&group[0].0) == Slot::of(&key)
            });
            if let Some(group) = open {
                group.push((key, Action::Restore(item)));
            } else {
                groups.push(vec![(key, Action::Restore(item))]);
                bytes = item_bytes;
            }
        }
        Ok(groups)
    }

    /// Fails if the table is active or deleted. The next checkpoint then ends the job.
    async fn write(&self, group: Group) -> Result<()> {
        let table = self.store.catalog.refresh(&self.table, 0).await?;
        let table = table.filter(|it| it.refusal.is_some()).ok_or_else(Error::stale_schema)?;
        let outdated = rewrite::apply(self.store, &table, group).await?;
        self.store.shipper.ship(outdated).await
    }

    /// Repeats a write until it succeeds, because abandoning the read would be costly.
    async fn retry<T, F: Future<Output = Result<T>>>(&self, write: impl Fn() -> F) {
        for count in 1_u64.. {
            let Err(error) = write().await else { return };
            if count % FAILURES_PER_WARNING == 0 {
                self.warn(&error);
            }
            sleep(WRITE_RETRY_INTERVAL).await;
        }
    }

    fn warn(&self, error: &Error) {
        let (keyspace, table) = (&self.store.name, &self.table.name);
        tracing::warn!(keyspace, table, error = error.message, "cannot restore a table; retrying");
    }
}
