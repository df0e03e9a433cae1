//! The keys of tables and indexes.

use crate::value::{Item, Value};
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::slice;

/// The most attributes in the hash key of a global index, and in its range key.
pub(crate) const KEY_ATTRIBUTE_COUNT_MAX: usize = 4;
/// The size limits apply to each attribute.
pub(crate) const HASH_KEY_BYTES_MAX: usize = 2048;
pub(crate) const RANGE_KEY_BYTES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum KeyType {
    S,
    N,
    B,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct KeyAttribute {
    pub(crate) name: String,
    pub(crate) kind: KeyType,
}

/// A hash key and an optional range key. Every write encodes and decodes the keys of its table, so
/// the common forms avoid lists.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum KeySchema {
    Simple(KeyAttribute),
    Composite(KeyAttribute, KeyAttribute),
    /// Only for a global index.
    MultiAttribute(Vec<KeyAttribute>, Vec<KeyAttribute>),
}

/// Why a value cannot be part of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum KeyFault {
    WrongType,
    Empty,
    TooLarge,
}

/// The values that a query selects for one attribute of the range key.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum KeyRange {
    Between(Bound<Value>, Bound<Value>),
    Prefix(Value),
}

impl KeyRange {
    pub(crate) const ALL: KeyRange = KeyRange::Between(Bound::Unbounded, Bound::Unbounded);
}

impl KeyType {
    pub(crate) fn name(self) -> &'static str {
        match self {
            KeyType::S => "S",
            KeyType::N => "N",
            KeyType::B => "B",
        }
    }

    pub(crate) fn check(self, value: &Value, bytes_max: usize) -> Result<(), KeyFault> {
        let length = match (self, value) {
            (KeyType::S, Value::S(text)) => text.len(),
            (KeyType::B, Value::B(bytes)) => bytes.len(),
            (KeyType::N, Value::N(_)) => return Ok(()),
            _ => return Err(KeyFault::WrongType),
        };
        match length {
            0 => Err(KeyFault::Empty),
            _ if length > bytes_max => Err(KeyFault::TooLarge),
            _ => Ok(()),
        }
    }
}

impl KeySchema {
    pub(crate) fn new(hash: &[KeyAttribute], range: &[KeyAttribute]) -> KeySchema {
        match (hash, range) {
            ([hash], []) => KeySchema::Simple(hash.clone()),
            ([hash], [range]) => KeySchema::Composite(hash.clone(), range.clone()),
            _ => KeySchema::MultiAttribute(hash.to_vec(), range.to_vec()),
        }
    }

    /// Returns the attributes of the hash key, of which there is at least 1.
    pub(crate) fn hash(&self) -> &[KeyAttribute] {
        match self {
            KeySchema::Simple(hash) | KeySchema::Composite(hash, _) => slice::from_ref(hash),
            KeySchema::MultiAttribute(hash, _) => hash,
        }
    }

    /// Returns the attributes of the range key, the most significant first.
    pub(crate) fn range(&self) -> &[KeyAttribute] {
        match self {
            KeySchema::Simple(_) => &[],
            KeySchema::Composite(_, range) => slice::from_ref(range),
            KeySchema::MultiAttribute(_, range) => range,
        }
    }

    /// Returns the hash attributes and then the range attributes, each with its size limit.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = (&KeyAttribute, usize)> {
        let range = self.range().iter().map(|it| (it, RANGE_KEY_BYTES_MAX));
        self.hash().iter().map(|it| (it, HASH_KEY_BYTES_MAX)).chain(range)
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.attributes().any(|it| it.0.name == name)
    }

    /// Returns whether `item` has a valid value for each attribute.
    pub(crate) fn fits(&self, item: &Item) -> bool {
        self.attributes().all(|(attribute, bytes_max)| {
            item.get(&attribute.name).is_some_and(|it| attribute.kind.check(it, bytes_max).is_ok())
        })
    }

    /// Returns the key attributes of `item`.
    pub(crate) fn extract(&self, item: &Item) -> Item {
        item.filtered(|name| self.contains(name))
    }
}
