//! Compaction filters of the model row: some values carry a mark by which they are removed or changed.
//!
//! When a filter is asked is up to the compactions. But it notes what it has removed and changed, and since no snapshot is taken while one runs here, all of
//! that takes effect, at once and for everybody who comes later. So the oracle is told after each piece of background work, and
//! knows again exactly what everybody sees.

use super::oracle::Oracle;
use super::world::World;
use crate::drive::{Random, Failure};
use std::sync::{Arc, Mutex, PoisonError};
use treering_lsm::{CompactionFilter, FilterEntry, FilterVerdict};

/// Values that are shorter carry none: there may be two that are equal.
const MARKED_BYTES_MIN: usize = 8;

/// What a filter has made of a value: nothing, or another value.
#[derive(Debug)]
pub(super) struct Filtered {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) left: Option<Vec<u8>>,
}

/// The filter of one keyspace.
#[derive(Debug, Default)]
pub(super) struct Marks {
    done: Mutex<Vec<Filtered>>,
}

/// What is to become of a value. Nothing more becomes of what is left.
fn verdict(value: &[u8]) -> FilterVerdict {
    match value.first() {
        Some(first) if value.len() >= MARKED_BYTES_MIN => match first % 16 {
            3 => FilterVerdict::Remove,
            5 => FilterVerdict::Replace([&[first + 1], &value[1..]].concat()),
            _ => FilterVerdict::Keep,
        },
        _ => FilterVerdict::Keep,
    }
}

/// True if a filter that is asked lets the value be.
pub(super) fn is_unmarked(value: &[u8]) -> bool {
    verdict(value) == FilterVerdict::Keep
}

impl CompactionFilter for Marks {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterVerdict {
        let verdict = verdict(entry.value);
        let left = match &verdict {
            FilterVerdict::Remove => None,
            FilterVerdict::Replace(value) => Some(value.clone()),
            _ => return verdict,
        };
        let (key, value) = (entry.key.to_vec(), entry.value.to_vec());
        let mut done = self.done.lock().unwrap_or_else(PoisonError::into_inner);
        done.push(Filtered { key, value, left });
        verdict
    }
}

/// Filters for some of `count` keyspaces, in some databases.
pub(super) fn draw(random: &mut Random, count: usize) -> Vec<Option<Arc<Marks>>> {
    let has_any = random.one_in(3);
    (0..count).map(|_| (has_any && random.one_in(2)).then(Arc::default)).collect()
}

impl World {
    /// Tells the oracle what compactions have filtered. After everything that may compact.
    pub(super) fn note_filtered(&mut self) {
        for (at, marks) in self.filters.iter().enumerate() {
            let Some(marks) = marks else { continue };
            let mut done = marks.done.lock().unwrap_or_else(PoisonError::into_inner);
            if !done.is_empty() {
                self.coverage.note("values_filtered", done.len() as u64);
                self.oracle.filter(at, &std::mem::take(&mut *done));
            }
        }
    }

    /// After a compaction of everything, with nobody who looks at an older moment, no value with a mark is left.
    pub(super) fn check_filtered(&self) -> Result<(), Failure> {
        let filtered = self.filters.iter().zip(0..self.keyspaces.len());
        let mut filtered = filtered.filter_map(|(marks, at)| marks.as_ref().map(|_| at));
        filtered.try_for_each(|at| Oracle::check_marks(&self.oracle, at))
    }
}
