//! Reads and filters one page of a query or a scan.

use super::capacity::{Capacity, READ_UNIT_BYTES};
use crate::base::error::{Error, Result};
use crate::base::input::excerpt;
use crate::expression::{Condition, Work};
use crate::model::schema::{Index, Schema};
use crate::session::reader::{Reader, Source};
use crate::session::{ItemKey, Session, Table, items};
use crate::value::{Item, StoredItem};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A page ends with the item that reaches this size, before filtering.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The JSON of an item can be 45 times its size, so it has a limit of its own.
const PAGE_JSON_BYTES_MAX: usize = 4 << 20;
/// A page also ends with the item at which its filter reaches this much [`Work`].
const PAGE_STEP_COUNT_MAX: usize = 1 << 23;
/// How many items are fetched at once for the entries of a local index.
const FETCH_COUNT_MAX: usize = 16;

/// Returns the index `name`, if it can serve the read.
pub(in crate::api) fn find_index<'a>(
    schema: &'a Schema,
    name: &str,
    is_consistent: bool,
) -> Result<&'a Index> {
    match schema.index(name) {
        None => Err(Error::validation(format!(
            "The table does not have the specified index: {}",
            excerpt(&name)
        ))),
        Some(index) if index.is_global && is_consistent => {
            Err(Error::validation("Consistent reads are not supported on global secondary indexes"))
        }
        Some(index) => Ok(index),
    }
}

/// A validated query or scan.
pub(in crate::api) struct Plan<'a> {
    pub(in crate::api) table: &'a Arc<Table>,
    pub(in crate::api) index: Option<&'a Index>,
    pub(in crate::api) filter: Option<&'a Condition>,
    /// The most items to evaluate, at least 1.
    pub(in crate::api) limit: usize,
    pub(in crate::api) is_consistent: bool,
    /// Replaces each entry of a local index with its whole item, before the filter.
    pub(in crate::api) fetches_items: bool,
}

#[derive(Default)]
pub(in crate::api) struct Page {
    /// The items that passed the filter.
    pub(in crate::api) items: Vec<StoredItem>,
    pub(in crate::api) scanned_count: usize,
    /// Set once the page is full, even if no item follows.
    pub(in crate::api) last_key: Option<Item>,
    bytes: usize,
    json_bytes: usize,
    step_count: usize,
}

impl Plan<'_> {
    pub(in crate::api) fn source<'a>(&'a self, start_after: Option<&'a Item>) -> Source<'a> {
        let Plan { table, index, limit, is_consistent, .. } = *self;
        Source { table, index, start_after, limit, is_consistent }
    }

    /// Returns whether `name` is part of the key of the table or of the index.
    fn is_key(&self, name: &str) -> bool {
        self.table.schema.key.contains(name) || self.index.is_some_and(|it| it.key.contains(name))
    }

    fn key_of(&self, item: &StoredItem) -> Result<Item> {
        item.decode_only(|name| self.is_key(name))
    }

    /// Adds to `page` until it is full or `reader` ends. A page may span several readers.
    pub(in crate::api) async fn fill(
        &self,
        session: &Session<'_>,
        mut reader: Reader<'_>,
        page: &mut Page,
        capacity: &mut Capacity,
    ) -> Result<()> {
        let filtered =
            BTreeSet::from_iter(self.filter.map(Condition::attributes).unwrap_or_default());
        let (mut fetched, mut entry_bytes) = (Vec::new().into_iter(), 0);
        while page.last_key.is_none() {
            let (entry, item) = if self.fetches_items {
                if fetched.len() == 0 {
                    let count = FETCH_COUNT_MAX.min(self.limit - page.scanned_count);
                    fetched = Box::pin(self.fetch(session, &mut reader, count)).await?.into_iter();
                }
                let Some((entry, item)) = fetched.next() else { break };
                capacity.add_get(self.table, item.as_ref(), self.is_consistent);
                page.bytes +=
                    item.as_ref().map_or(1, StoredItem::size).next_multiple_of(READ_UNIT_BYTES);
                (entry, item)
            } else {
                let Some(entry) = reader.next().await? else { break };
                (entry, None)
            };
            entry_bytes += entry.size();
            page.bytes += entry.size();
            page.json_bytes += item.as_ref().unwrap_or(&entry).json().len();
            page.scanned_count += 1;
            let mut passes = true;
            if let Some(filter) = self.filter
                && let Some(item) = if self.fetches_items { item.as_ref() } else { Some(&entry) }
            {
                let work = &mut Work::default();
                passes = filter.holds(&item.decode_only(|name| filtered.contains(name))?, work)?;
                page.step_count += work.step_count;
            }
            if page.scanned_count >= self.limit
                || page.bytes >= PAGE_BYTES_MAX
                || page.json_bytes >= PAGE_JSON_BYTES_MAX
                || page.step_count >= PAGE_STEP_COUNT_MAX
            {
                page.last_key = Some(self.key_of(&entry)?);
            }
            if passes {
                page.items.extend(if self.fetches_items { item } else { Some(entry) });
            }
        }
        capacity.add_read(self.table, self.index, entry_bytes, self.is_consistent);
        Ok(())
    }

    /// Returns up to `count` entries of a local index, each with its item.
    async fn fetch(
        &self,
        session: &Session<'_>,
        reader: &mut Reader<'_>,
        count: usize,
    ) -> Result<Vec<(StoredItem, Option<StoredItem>)>> {
        let mut gets = Vec::new();
        while gets.len() < count
            && let Some(entry) = reader.next().await?
        {
            gets.push(async move { self.item_of(session, &entry).await.map(|item| (entry, item)) });
        }
        join_all(gets).await.into_iter().collect()
    }

    /// Returns the item of `entry`, unless a concurrent write has removed it from that position.
    async fn item_of(
        &self,
        session: &Session<'_>,
        entry: &StoredItem,
    ) -> Result<Option<StoredItem>> {
        let key = self.key_of(entry)?;
        // An eventually consistent read could be older than the entry.
        match items::get(session, &ItemKey::new(self.table, &key)?, true).await? {
            Some(item) if self.key_of(&item)? == key => Ok(Some(item)),
            _ => Ok(None),
        }
    }
}
