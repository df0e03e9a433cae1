//! Inserts the operations of a write into a generation, which holds one memtable per keyspace.
//! Commits and WAL replay share this code.

use crate::base::error::{Error, Result};
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, SequenceNumber, Tag};
use crate::format::batch::{BatchReader, Operation};
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;

/// Returns an upper bound on the arena bytes needed to insert a batch.
pub(crate) fn batch_cost(bytes: &[u8], count: u32) -> usize {
    let cost = |operation: Operation<'_>| match operation.kind {
        // Range tombstones are stored on the heap, not in the arena.
        Kind::DeleteRange => 0,
        _ => Memtable::insert_cost(operation.key.len(), operation.value.len()),
    };
    BatchReader::new(bytes, count).map(|item| item.map_or(0, cost)).sum()
}

/// Inserts the operations of a batch, with sequence numbers starting at `first_sequence`.
///
/// The caller guarantees that no reader, now or later, reads at a point between two sequence
/// numbers at or above `supersede_from`. Overlapping range tombstones in that span can then replace
/// each other. The same always holds within a batch.
pub(crate) fn apply_batch(
    generation: &Generation,
    bytes: &[u8],
    count: u32,
    first_sequence: SequenceNumber,
    supersede_from: SequenceNumber,
) -> Result<()> {
    for (index, item) in BatchReader::new(bytes, count).enumerate() {
        let operation = item.expect("batch was validated when it was built or replayed");
        let Operation { kind, keyspace, key, value } = operation;
        let sequence = first_sequence + index as u64;
        match kind {
            Kind::DeleteRange => {
                let supersede_from = first_sequence.min(supersede_from);
                apply_range_delete(generation, keyspace, (key, value), sequence, supersede_from)?;
            }
            _ => apply_entry(generation, keyspace, key, Tag::new(sequence, kind), value)?,
        }
    }
    Ok(())
}

pub(crate) fn apply_range_delete(
    generation: &Generation,
    keyspace: KeyspaceId,
    (start, end): (&[u8], &[u8]),
    sequence: SequenceNumber,
    supersede_from: SequenceNumber,
) -> Result<()> {
    let result = generation.delete_range(keyspace, start, end, sequence, supersede_from);
    result.ok_or_else(|| keyspace_not_found(keyspace))
}

#[inline]
pub(crate) fn apply_entry(
    generation: &Generation,
    keyspace: KeyspaceId,
    key: &[u8],
    tag: Tag,
    value: &[u8],
) -> Result<()> {
    let fits = generation
        .insert(keyspace, key, key_hash(key), tag, value)
        .ok_or_else(|| keyspace_not_found(keyspace))?;
    assert!(fits, "memtable is full although space was reserved before the WAL append");
    Ok(())
}

#[cold]
fn keyspace_not_found(keyspace: KeyspaceId) -> Error {
    Error::KeyspaceNotFound { name: format!("number {}", keyspace.0) }
}
