//! The results of earlier reads that a cursor can reuse: ranges without visible keys, and values
//! that were merged from many operands. The memtables cache both.

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::slice::PinnedSlice;
use crate::mem::memtable::{Memtable, ReadPoint};
use crate::version::read_state::ReadState;
use std::sync::Arc;

/// The memtables that had cached results when a cursor was created. There are usually none.
#[derive(Debug, Default)]
pub struct Shortcuts {
    reader: ReadPoint,
    /// Only the active memtable's empty ranges account for the latest writes.
    with_empty_ranges: Option<Arc<Memtable>>,
    /// Newest first.
    with_merged_values: Vec<Arc<Memtable>>,
}

impl Shortcuts {
    /// Finds the cached results for a cursor that reads `keyspace` at `snapshot`.
    #[inline]
    pub fn new(
        read_state: &ReadState,
        keyspace: KeyspaceId,
        snapshot: SequenceNumber,
    ) -> Shortcuts {
        let active = read_state.active.memtable(keyspace);
        let memtables =
            read_state.generations().filter_map(|generation| generation.memtable(keyspace));
        Shortcuts {
            reader: ReadPoint { sequence: snapshot, epoch: read_state.epoch(keyspace) },
            with_empty_ranges: active.filter(|memtable| memtable.has_empty_ranges()).cloned(),
            with_merged_values: memtables
                .filter(|memtable| memtable.has_merged_values())
                .cloned()
                .collect(),
        }
    }

    /// Returns the start and the exclusive end of a range around `key` that has no visible keys.
    #[inline]
    pub fn empty_range_around(&self, key: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        self.with_empty_ranges.as_ref()?.empty_range_around(key, self.reader)
    }

    /// Returns the sequence number of an operand of `key`, and the key's value just after it.
    pub fn merged_value(&self, key: &[u8]) -> Option<(SequenceNumber, PinnedSlice)> {
        self.with_merged_values.iter().find_map(|memtable| memtable.merged_value(key, self.reader))
    }
}
