//! The keys of the bulk clients, and a model of which of them a scan must cover.
//!
//! A scan is a read of every key in its selection: of the values that it returned, or of none if it
//! passed the key. [`check::values`](super::check::values) then judges those reads like any others.

use crate::bulk::{Segment, Selection};
use crate::request::ReadEntry;
use crate::storage::Key;
use std::collections::VecDeque;

pub(super) const PARTITION_COUNT: u64 = 5;
pub(super) const SORT_KEYS: [&[u8]; 7] = [b"", b"a", b"a\0", b"ab", b"a\xff", b"b", b"c"];
pub(super) const KEY_COUNT: u64 = PARTITION_COUNT * SORT_KEYS.len() as u64;

pub(super) fn partition(number: u64) -> Vec<u8> {
    format!("Bulk-{number}").into_bytes()
}

/// Returns the key with this number, which is below [`KEY_COUNT`].
pub(super) fn key(number: u64) -> Key {
    let sort = SORT_KEYS[(number / PARTITION_COUNT) as usize];
    Key::new(&partition(number % PARTITION_COUNT), sort).expect("a short key is valid")
}

/// Decides from the key's parts, not from spans, whether `selection` includes `key`.
fn is_selected(selection: &Selection, key: &Key) -> bool {
    let (partition, sort) = key.parts().unwrap_or_default();
    let is_in_segment = |Segment { index, count }| {
        (u128::from(key.token().0) * u128::from(count)) >> 64 == u128::from(index)
    };
    (selection.partition.is_empty() || selection.partition == partition)
        && sort >= &selection.sort_from[..]
        && (selection.sort_to.is_empty() || sort < &selection.sort_to[..])
        && sort.starts_with(&selection.sort_prefix)
        && selection.segment.is_none_or(is_in_segment)
}

/// The keys that a scan has not passed yet.
#[derive(Clone, Debug)]
pub(super) struct Coverage {
    selection: Selection,
    is_reverse: bool,
    /// The keys with their numbers, in the order of the scan.
    remaining: VecDeque<(Key, u64)>,
    last: Option<Key>,
}

impl Coverage {
    pub(super) fn new(selection: &Selection, is_reverse: bool) -> Coverage {
        let mut keys: Vec<(Key, u64)> =
            (0..KEY_COUNT).map(|number| (key(number), number)).collect();
        keys.retain(|(key, _)| is_selected(selection, key));
        keys.sort();
        if is_reverse {
            keys.reverse();
        }
        Coverage { selection: selection.clone(), is_reverse, remaining: keys.into(), last: None }
    }

    /// Returns the numbers of the keys that a page has passed, each with its entry if it had one.
    /// Fails if an entry is repeated, out of order or not selected.
    pub(super) fn pass<'a>(
        &mut self,
        entries: &'a [ReadEntry],
        is_last: bool,
    ) -> Result<Vec<(u64, Option<&'a ReadEntry>)>, String> {
        let is_reverse = self.is_reverse;
        let precedes = |one: &Key, other: &Key| if is_reverse { one > other } else { one < other };
        let mut passed = Vec::new();
        for entry in entries {
            let Coverage { selection, last, .. } = self;
            if !is_selected(selection, &entry.key)
                || last.as_ref().is_some_and(|last| !precedes(last, &entry.key))
            {
                return Err(format!(
                    "a scan of {selection:?} returned {:?} after {last:?}",
                    entry.key
                ));
            }
            *last = Some(entry.key.clone());
            let count = self.remaining.partition_point(|(key, _)| !precedes(&entry.key, key));
            let keys = self.remaining.drain(..count);
            passed.extend(keys.map(|(key, number)| (number, (key == entry.key).then_some(entry))));
        }
        if is_last {
            passed.extend(self.remaining.drain(..).map(|(_, number)| (number, None)));
        }
        Ok(passed)
    }
}
