//! A single write operation, which can be applied to a model map or added to a real batch.

use super::history::Contents;
use crate::runner::Random;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use treering_lsm::{Error, IndexedBatch, Keyspace, Transaction, WriteBatch};

/// Of this many range deletes, one has no upper bound and one has no lower bound, on average.
const UNBOUNDED_ONE_IN: u64 = 40;
/// The maximum number of keys in a bounded range delete.
const RANGE_KEYS_MAX: u64 = 12;

/// The operation that a [`Change`] performs.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ChangeKind {
    /// Sets the key to this value.
    Put(Vec<u8>),
    /// Merges this operand into the value. The `Append` operator concatenates it.
    Merge(Vec<u8>),
    /// Deletes the key.
    Delete,
    /// Deletes all keys from the change's key up to this exclusive end. An empty end is unbounded.
    DeleteRangeTo(Vec<u8>),
}

/// A write to one keyspace.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Change {
    /// The keyspace's number.
    pub keyspace: u8,
    /// The key, or the start of the range for a range delete.
    pub key: Vec<u8>,
    /// The operation.
    pub kind: ChangeKind,
}

/// The contents of all keyspaces. Keys and values are borrowed from the commits that wrote them,
/// except for merged values.
pub type MapView<'a> = BTreeMap<(u8, &'a [u8]), Cow<'a, [u8]>>;

/// Borrows a map as a [`MapView`].
pub fn map_view(map: &Contents) -> MapView<'_> {
    let entries = map.iter();
    entries.map(|((keyspace, key), value)| ((*keyspace, &key[..]), value.into())).collect()
}

/// Returns the bounds of `start..end`. An empty `end` is unbounded.
pub fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
    (Bound::Included(start), end)
}

impl Change {
    /// Creates a put.
    pub fn put(keyspace: u8, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Change {
        Change { keyspace, key: key.into(), kind: ChangeKind::Put(value.into()) }
    }

    /// Creates a merge.
    pub fn merge(keyspace: u8, key: impl Into<Vec<u8>>, operand: impl Into<Vec<u8>>) -> Change {
        Change { keyspace, key: key.into(), kind: ChangeKind::Merge(operand.into()) }
    }

    /// Creates a delete.
    pub fn delete(keyspace: u8, key: impl Into<Vec<u8>>) -> Change {
        Change { keyspace, key: key.into(), kind: ChangeKind::Delete }
    }

    /// Creates a range delete. An empty `end` is unbounded.
    pub fn delete_range(
        keyspace: u8,
        start: impl Into<Vec<u8>>,
        end: impl Into<Vec<u8>>,
    ) -> Change {
        Change { keyspace, key: start.into(), kind: ChangeKind::DeleteRangeTo(end.into()) }
    }

    /// Generates a random range delete, usually of a few keys. `key_name` maps the numbers below
    /// `key_count` to keys.
    ///
    /// A range that should have no upper bound ends at `end_limit`, which must sort after all those
    /// keys. Pass an empty `end_limit` if the keyspace has no later keys to protect.
    pub fn random_range_delete(
        random: &mut Random,
        keyspace: u8,
        key_count: u64,
        key_name: impl Fn(u64) -> Vec<u8>,
        end_limit: &[u8],
    ) -> Change {
        let start = random.below(key_count);
        let end = start + 1 + random.below(RANGE_KEYS_MAX);
        match random.below(UNBOUNDED_ONE_IN) {
            0 => Change::delete_range(keyspace, key_name(start), end_limit),
            1 => Change::delete_range(keyspace, Vec::new(), key_name(end)),
            _ => Change::delete_range(keyspace, key_name(start), key_name(end)),
        }
    }

    /// Applies the change to a model map. Merges append to the value.
    pub fn apply<'a>(&'a self, map: &mut MapView<'a>) {
        let full_key = (self.keyspace, &self.key[..]);
        match &self.kind {
            ChangeKind::Put(value) => {
                map.insert(full_key, value.into());
            }
            ChangeKind::Merge(operand) => {
                map.entry(full_key).or_default().to_mut().extend_from_slice(operand);
            }
            ChangeKind::Delete => {
                map.remove(&full_key);
            }
            ChangeKind::DeleteRangeTo(_) => {
                let covered_keys = map.range(full_key..).map(|(full_key, _)| *full_key);
                let covered_keys: Vec<_> = covered_keys
                    .take_while(|(keyspace, key)| self.affects(*keyspace, key))
                    .collect();
                for full_key in covered_keys {
                    map.remove(&full_key);
                }
            }
        }
    }

    /// Returns true if the change writes or deletes this key.
    pub fn affects(&self, keyspace: u8, key: &[u8]) -> bool {
        keyspace == self.keyspace
            && match &self.kind {
                ChangeKind::Put(_) | ChangeKind::Merge(_) | ChangeKind::Delete => self.key == key,
                ChangeKind::DeleteRangeTo(end) => {
                    &self.key[..] <= key && (end.is_empty() || key < &end[..])
                }
            }
    }

    /// Adds the change to a write batch, indexed batch or transaction.
    ///
    /// # Errors
    /// Returns any storage engine error.
    pub fn add_to(&self, batch: &mut impl Batch, keyspace: &Keyspace) -> Result<(), Error> {
        batch.add(self, keyspace)
    }
}

/// A container that collects changes and later commits them atomically.
pub trait Batch {
    /// Adds `change`, directed at `keyspace`.
    ///
    /// # Errors
    /// Returns any storage engine error.
    fn add(&mut self, change: &Change, keyspace: &Keyspace) -> Result<(), Error>;
}

macro_rules! impl_batch {
    ($($kind:ty),*) => {$(
        impl Batch for $kind {
            fn add(&mut self, change: &Change, keyspace: &Keyspace) -> Result<(), Error> {
                match &change.kind {
                    ChangeKind::Put(value) => self.put(keyspace, &change.key, value),
                    ChangeKind::Merge(operand) => self.merge(keyspace, &change.key, operand),
                    ChangeKind::Delete => self.delete(keyspace, &change.key),
                    ChangeKind::DeleteRangeTo(end) => {
                        self.delete_range(keyspace, bounds(&change.key, end))
                    }
                }
            }
        }
    )*};
}

impl_batch!(WriteBatch, IndexedBatch, Transaction);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_delete_removes_only_keys_in_range() {
        let puts: Vec<Change> = [(0, "a"), (0, "b"), (0, "c"), (1, "a"), (1, "c")]
            .map(|(keyspace, key)| Change::put(keyspace, key, "1"))
            .into();
        for (range, remaining) in [
            (Change::delete_range(0, "a", "c"), &[(0, "c"), (1, "a"), (1, "c")][..]),
            (Change::delete_range(0, "b", ""), &[(0, "a"), (1, "a"), (1, "c")]),
            (Change::delete_range(1, "", "b"), &[(0, "a"), (0, "b"), (0, "c"), (1, "c")]),
        ] {
            let mut map = MapView::new();
            puts.iter().chain([&range]).for_each(|change| change.apply(&mut map));
            let keys: Vec<_> = map.into_keys().collect();
            let remaining: Vec<_> =
                remaining.iter().map(|(keyspace, key)| (*keyspace, key.as_bytes())).collect();
            assert_eq!(keys, remaining);
        }
    }
}
