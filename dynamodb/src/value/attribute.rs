//! Values and items, which contain each other.

use super::limits::{DEPTH_MAX, too_deep};
use super::number::Number;
use crate::base::error::Result;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;

/// The size of an empty list or map. Each element adds 1 byte to its own size.
pub(super) const DOCUMENT_BYTES: usize = 3;

/// The value of an attribute. Sets are sorted, free of duplicates and never empty.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub(crate) enum Value {
    S(String),
    N(Number),
    B(Vec<u8>),
    Bool(bool),
    Null,
    Ss(Vec<String>),
    Ns(Vec<Number>),
    Bs(Vec<Vec<u8>>),
    L(Vec<Value>),
    M(Item),
}

/// The attributes of an item or the entries of a map, sorted by name.
#[derive(Clone, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub(crate) struct Item(Vec<(String, Value)>);

impl Value {
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Value::S(_) => "S",
            Value::N(_) => "N",
            Value::B(_) => "B",
            Value::Bool(_) => "BOOL",
            Value::Null => "NULL",
            Value::Ss(_) => "SS",
            Value::Ns(_) => "NS",
            Value::Bs(_) => "BS",
            Value::L(_) => "L",
            Value::M(_) => "M",
        }
    }

    /// Returns the bytes that count against DynamoDB's limits and capacity.
    pub(crate) fn size(&self) -> usize {
        match self {
            Value::S(text) => text.len(),
            Value::N(number) => number.size(),
            Value::B(bytes) => bytes.len(),
            Value::Bool(_) | Value::Null => 1,
            Value::Ss(set) => set.iter().map(String::len).sum(),
            Value::Ns(set) => set.iter().map(Number::size).sum(),
            Value::Bs(set) => set.iter().map(Vec::len).sum(),
            Value::L(list) => DOCUMENT_BYTES + list.iter().map(|it| 1 + it.size()).sum::<usize>(),
            Value::M(map) => DOCUMENT_BYTES + map.len() + map.size(),
        }
    }

    /// Orders two strings, two numbers or two binaries. Other pairs have no order.
    pub(crate) fn compare(&self, other: &Value) -> Option<Ordering> {
        match (self, other) {
            (Value::S(left), Value::S(right)) => Some(left.cmp(right)),
            (Value::N(left), Value::N(right)) => Some(left.cmp(right)),
            (Value::B(left), Value::B(right)) => Some(left.cmp(right)),
            _ => None,
        }
    }

    /// Checks that the value may be stored inside `enclosing_count` lists and maps.
    pub(crate) fn check_depth(&self, enclosing_count: usize) -> Result<()> {
        match self {
            _ if enclosing_count >= DEPTH_MAX => Err(too_deep()),
            Value::L(list) => list.iter().try_for_each(|it| it.check_depth(enclosing_count + 1)),
            Value::M(map) => map.iter().try_for_each(|it| it.1.check_depth(enclosing_count + 1)),
            _ => Ok(()),
        }
    }
}

/// Like `cmp`. Most names differ in their first byte, which saves a call of `memcmp`.
#[inline]
fn order(left: &str, right: &str) -> Ordering {
    left.as_bytes().first().cmp(&right.as_bytes().first()).then_with(|| left.cmp(right))
}

impl Item {
    /// Sorts the attributes, and keeps the last of those that share a name.
    pub(super) fn new(mut attributes: Vec<(String, Value)>) -> Item {
        if !attributes.is_sorted_by(|left, right| order(&left.0, &right.0).is_lt()) {
            attributes.reverse();
            attributes.sort_by(|left, right| order(&left.0, &right.0));
            attributes.dedup_by(|left, right| left.0 == right.0);
        }
        Item(attributes)
    }

    fn search(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|it| order(&it.0, name))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        self.search(name).ok().map(|at| &self.0[at].1)
    }

    /// Adds or replaces an attribute, in linear time. Use `collect` to build a large item.
    pub(crate) fn insert(&mut self, name: String, value: Value) {
        match self.search(&name) {
            Ok(at) => self.0[at].1 = value,
            Err(at) => self.0.insert(at, (name, value)),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Copies the attributes whose names satisfy `keeps`.
    pub(crate) fn filtered(&self, keeps: impl Fn(&str) -> bool) -> Item {
        Item(self.0.iter().filter(|it| keeps(&it.0)).cloned().collect())
    }

    /// Returns the bytes that count against DynamoDB's limits and capacity.
    pub(crate) fn size(&self) -> usize {
        self.iter().map(|(name, value)| name.len() + value.size()).sum()
    }
}

impl FromIterator<(String, Value)> for Item {
    fn from_iter<I: IntoIterator<Item = (String, Value)>>(attributes: I) -> Item {
        Item::new(attributes.into_iter().collect())
    }
}

impl IntoIterator for Item {
    type Item = (String, Value);
    type IntoIter = std::vec::IntoIter<(String, Value)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}
