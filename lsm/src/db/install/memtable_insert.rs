//! Inserts the operations of a write into a generation, which holds one memtable per keyspace.
//! Commits and WAL replay share this code.

use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, SequenceNumber, Tag};
use crate::format::batch::{BatchReader, BatchSummary, Operation};
use crate::mem::arena::UNIT_BYTES;
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;

/// Returns an upper bound on the arena bytes that a batch needs. Range tombstones need none.
#[inline]
pub(crate) fn batch_cost(summary: &BatchSummary) -> usize {
    const { assert!(UNIT_BYTES == 8, "the summary pads each entry to 8 bytes") };
    summary.padded_bytes + summary.entry_count * Memtable::insert_cost(0, 0)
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
#[inline(always)]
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
