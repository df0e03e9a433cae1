//! Inserts the operations of a write into a generation, which holds one memtable per keyspace.
//! Commits and WAL replay share this code.

use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, SequenceNumber, Tag};
use crate::format::batch::{BatchReader, Operation};
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;

/// The properties of a batch that are needed before it is inserted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSummary {
    /// An upper bound on the arena bytes needed.
    pub(crate) cost: usize,
    /// The largest keyspace id.
    pub(crate) keyspace_max: KeyspaceId,
    pub(crate) has_merges: bool,
    pub(crate) has_puts: bool,
}

impl BatchSummary {
    pub(crate) fn new(bytes: &[u8], count: u32) -> BatchSummary {
        let mut summary = BatchSummary {
            cost: 0,
            keyspace_max: KeyspaceId(0),
            has_merges: false,
            has_puts: false,
        };
        let operations = BatchReader::new(bytes, count).map_while(Result::ok);
        for Operation { kind, keyspace, key, value } in operations {
            // Range tombstones are stored on the heap, not in the arena.
            if kind != Kind::DeleteRange {
                summary.cost += Memtable::insert_cost(key.len(), value.len());
            }
            summary.keyspace_max = summary.keyspace_max.max(keyspace);
            summary.has_merges |= kind == Kind::Merge;
            summary.has_puts |= kind == Kind::Put;
        }
        summary
    }
}

/// Inserts the operations of a batch, with sequence numbers starting at `first_sequence`. Skips
/// those whose keyspace has been dropped, which only WAL replay encounters.
pub(crate) fn apply_batch(
    generation: &Generation,
    bytes: &[u8],
    count: u32,
    first_sequence: SequenceNumber,
) {
    for (index, item) in BatchReader::new(bytes, count).enumerate() {
        let operation = item.expect("batch was validated when it was built or replayed");
        let Operation { kind, keyspace, key, value } = operation;
        let sequence = first_sequence + index as u64;
        match kind {
            Kind::DeleteRange => generation.delete_range(keyspace, key, value, sequence),
            _ => apply_entry(generation, keyspace, key, Tag::new(sequence, kind), value),
        }
    }
}

/// Inserts a put, delete or merge, unless its keyspace has been dropped.
#[inline]
pub(crate) fn apply_entry(
    generation: &Generation,
    keyspace: KeyspaceId,
    key: &[u8],
    tag: Tag,
    value: &[u8],
) {
    let is_full = generation.insert(keyspace, key, key_hash(key), tag, value) == Some(false);
    assert!(!is_full, "memtable is full although space was reserved before the WAL append");
}
