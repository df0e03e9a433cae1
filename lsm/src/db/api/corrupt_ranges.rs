//! Reports the key ranges that reads and compactions have found to be corrupt.

use super::keyspace::Keyspace;
use crate::base::key::SequenceNumber;
use crate::version::range_tombstone_lookup::RangeTombstoneLookup;

/// Keys whose stored versions cannot be read. See [`Keyspace::corrupt_ranges`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct CorruptRange {
    /// The inclusive lower bound.
    pub smallest: Vec<u8>,
    /// The inclusive upper bound.
    pub largest: Vec<u8>,
    /// Range deletes have covered the whole range since the corrupt data was written.
    pub is_deleted: bool,
}

impl Keyspace {
    /// Returns the key ranges in which a read or a compaction has found corruption since the
    /// database was opened. A range covers one block, a whole table if its index is corrupt, or the
    /// key of one value in a blob file. Beyond 1,024 corrupt values in one blob file, a range spans
    /// all further ones, and may include intact keys.
    ///
    /// An application that has another copy of the data can repair the database while it is open:
    ///
    /// 1. Delete the range with [`Keyspace::delete_range`], and release all older snapshots.
    /// 2. Call [`Keyspace::compact_range`] on it, which discards the corrupt data.
    /// 3. Write the keys again.
    ///
    /// # Cost
    /// Visits every table. Reads only the index of those with a corrupt block.
    pub fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        let current = &self.handle.inner.current;
        let read_state = current.state_full();
        let Some(version) = read_state.version(self.id) else { return Vec::new() };
        let mut tombstones =
            RangeTombstoneLookup::new(&read_state, self.id, current.visible_sequence());
        let mut ranges = Vec::new();
        for table in version.levels().iter().flat_map(|level| level.tables()) {
            for (smallest, largest) in table.corrupt_ranges() {
                let sequence = table.info().sequence_max;
                let is_deleted = covers(&mut tombstones, &smallest, &largest, sequence);
                ranges.push(CorruptRange { smallest, largest, is_deleted });
            }
        }
        for (smallest, largest, sequence) in version.corrupt_blob_ranges() {
            let is_deleted = covers(&mut tombstones, &smallest, &largest, sequence);
            ranges.push(CorruptRange { smallest, largest, is_deleted });
        }
        ranges
    }
}

/// Returns true if range tombstones newer than `sequence` cover all of `smallest..=largest`.
fn covers(
    tombstones: &mut RangeTombstoneLookup,
    smallest: &[u8],
    largest: &[u8],
    sequence: SequenceNumber,
) -> bool {
    let mut key = smallest.to_vec();
    while tombstones.covering_tombstone_sequence(&key) > sequence {
        match tombstones.cached_range().1.filter(|end| *end <= largest) {
            Some(end) => key = end.to_vec(),
            None => return true,
        }
    }
    false
}
