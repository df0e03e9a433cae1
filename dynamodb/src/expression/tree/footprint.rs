//! Estimates the memory of parsed values and trees, which can be many times that of their JSON.

use super::condition::{Condition, Operand};
use super::path::{Path, Step};
use super::projection::Projection;
use super::term::Term;
use super::update::{Change, Update};
use crate::value::{Item, Value};

/// The allocator's rounding of a short string.
const PADDING_BYTES: usize = 16;

pub(crate) trait Footprint {
    /// Returns about how much heap memory it owns.
    fn heap_bytes(&self) -> usize;
}

fn total<'a, T: Footprint + 'a>(parts: impl IntoIterator<Item = &'a T>) -> usize {
    parts.into_iter().map(|it| size_of::<T>() + it.heap_bytes()).sum()
}

fn string_bytes(text: impl AsRef<[u8]>) -> usize {
    size_of::<String>() + text.as_ref().len() + PADDING_BYTES
}

impl<T: Footprint> Footprint for Option<T> {
    fn heap_bytes(&self) -> usize {
        self.as_ref().map_or(0, T::heap_bytes)
    }
}

impl Footprint for Value {
    fn heap_bytes(&self) -> usize {
        match self {
            Value::N(_) | Value::Bool(_) | Value::Null => 0,
            Value::S(_) | Value::B(_) => self.size() + PADDING_BYTES,
            Value::Ss(set) => set.iter().map(string_bytes).sum(),
            Value::Ns(set) => size_of_val(&set[..]),
            Value::Bs(set) => set.iter().map(string_bytes).sum(),
            Value::L(list) => total(list),
            Value::M(map) => map.heap_bytes(),
        }
    }
}

impl Footprint for Item {
    fn heap_bytes(&self) -> usize {
        self.iter().map(|(name, value)| string_bytes(name) + total([value])).sum()
    }
}

impl Footprint for Path {
    fn heap_bytes(&self) -> usize {
        (0..=self.steps.len())
            .map(|it| self.key_at(it).map_or(size_of::<Step>(), string_bytes))
            .sum()
    }
}

impl Footprint for Operand {
    fn heap_bytes(&self) -> usize {
        match self {
            Operand::Path(path) | Operand::Size(path) => path.heap_bytes(),
            Operand::Value(value) => value.heap_bytes(),
        }
    }
}

impl Footprint for Condition {
    fn heap_bytes(&self) -> usize {
        match self {
            Condition::Compare(left, _, right)
            | Condition::HasType(left, right)
            | Condition::BeginsWith(left, right)
            | Condition::Contains(left, right) => left.heap_bytes() + right.heap_bytes(),
            Condition::Between(subject, low, high) => total([subject, low, high]),
            Condition::In(subject, choices) => subject.heap_bytes() + total(choices),
            Condition::Exists(path) => path.heap_bytes(),
            Condition::Not(inner) => total([&**inner]),
            Condition::And(parts) | Condition::Or(parts) => total(parts),
        }
    }
}

impl Footprint for Term {
    fn heap_bytes(&self) -> usize {
        match self {
            Term::Path(path) => path.heap_bytes(),
            Term::Value(value) => value.heap_bytes(),
            Term::IfNotExists(path, default) => path.heap_bytes() + total([&**default]),
            Term::ListAppend(left, right) | Term::Plus(left, right) | Term::Minus(left, right) => {
                total([&**left, &**right])
            }
        }
    }
}

impl Footprint for Change {
    fn heap_bytes(&self) -> usize {
        match self {
            Change::Set(term) => term.heap_bytes(),
            Change::Remove => 0,
            Change::Add(value) | Change::Delete(value) => value.heap_bytes(),
        }
    }
}

impl Footprint for Update {
    fn heap_bytes(&self) -> usize {
        self.changes().iter().map(|(path, change)| total([path]) + total([change])).sum()
    }
}

impl Footprint for Projection {
    fn heap_bytes(&self) -> usize {
        total(&self.0)
    }
}
