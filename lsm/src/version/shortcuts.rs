//! The results of earlier reads that a cursor can reuse: ranges without visible keys, and values
//! that were merged from many operands. The memtables cache both.

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::slice::PinnedSlice;
use crate::mem::memtable::{Memtable, ReadPoint};
use crate::version::read_state::ReadState;
use crate::version::tables::Version;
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
    /// Finds the cached results for a cursor that reads `keyspace` at `snapshot`. `version` is the
    /// keyspace's version in `read_state`.
    #[inline]
    pub fn new(
        read_state: &ReadState,
        keyspace: KeyspaceId,
        version: &Version,
        snapshot: SequenceNumber,
    ) -> Shortcuts {
        let rules = version.rules();
        let mut with_merged_values = Vec::new();
        if rules.operator.is_some() {
            let memtables =
                read_state.generations().filter_map(|generation| generation.memtable(keyspace));
            with_merged_values.extend(memtables.filter(|table| table.has_merged_values()).cloned());
        }
        let active = read_state.active.memtable(keyspace);
        Shortcuts {
            reader: ReadPoint { sequence: snapshot, epoch: rules.epoch },
            with_empty_ranges: active.filter(|memtable| memtable.has_empty_ranges()).cloned(),
            with_merged_values,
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
