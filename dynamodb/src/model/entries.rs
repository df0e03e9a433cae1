//! Derives the index entries of an item.

use super::schema::{IndexProjection, PartId, Schema};
use crate::base::error::Result;
use crate::value::{Item, StoredItem, Value};
use std::ops::Range;
use treering_replication::storage::Key;

/// As in DynamoDB, a time further in the past is taken for a mistake, and never expires.
const EXPIRY_AGE_S_MAX: u64 = 5 * 365 * 24 * 3600;

/// Returns the expiry times that are due.
pub(crate) fn due_seconds(now_ms: u64) -> Range<u64> {
    (now_ms / 1000).saturating_sub(EXPIRY_AGE_S_MAX)..now_ms / 1000
}

/// One state of an item, in both of its forms.
pub(crate) struct Image {
    pub(crate) item: Item,
    pub(crate) stored: StoredItem,
}

impl Image {
    pub(crate) fn decode(stored: StoredItem) -> Result<Image> {
        Ok(Image { item: stored.decode()?, stored })
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct Entry {
    pub(crate) key: Key,
    pub(crate) value: StoredItem,
}

impl Schema {
    pub(crate) fn expiry_s(&self, item: &Item) -> Option<u64> {
        match item.get(&self.ttl.as_ref()?.attribute)? {
            Value::N(seconds) => seconds.to_u64_floor(),
            _ => None,
        }
    }

    /// Returns the entry of an item in the index `id`, if both exist and the item has its key.
    pub(crate) fn entry(&self, id: PartId, image: Option<&Image>) -> Option<Entry> {
        let Image { item, stored } = image?;
        if self.ttl.as_ref().is_some_and(|ttl| ttl.id == id) {
            let key = self.expiry_key(id, self.expiry_s(item)?, item)?;
            return Some(Entry { key, value: StoredItem::new(&self.key.extract(item)) });
        }
        let index = self.index_with_id(id)?;
        let key = self.key_in(Some(index), item)?;
        let value = match index.projection {
            IndexProjection::All => stored.clone(),
            _ => StoredItem::new(&item.filtered(|name| self.projects(index, name))),
        };
        Some(Entry { key, value })
    }
}
