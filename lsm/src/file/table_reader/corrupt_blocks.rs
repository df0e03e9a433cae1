//! The blocks of an open table that reads have found to be corrupt.
//!
//! A compaction cannot read past such a block. Once range tombstones cover all of its keys, the
//! compaction skips it instead, and the corruption disappears with the input table.

use super::TableReader;
use crate::format::index::Index;
use std::collections::BTreeMap;

/// The number of corrupt blocks that a table remembers. Further ones are found later.
const BLOCK_COUNT_MAX: usize = 1024;

/// Maps the offset of each corrupt block to whether compactions may skip it.
pub(super) type CorruptBlocks = BTreeMap<u64, bool>;

/// An inclusive key range.
pub(crate) type KeyBounds = (Vec<u8>, Vec<u8>);

impl TableReader {
    pub(crate) fn record_corruption(&self, offset: u64) {
        let mut blocks = self.corrupt_blocks.lock();
        if blocks.len() < BLOCK_COUNT_MAX {
            blocks.entry(offset).or_default();
        }
    }

    /// Returns the offset of each corrupt structure, and the keys that it may hold. Those of a
    /// corrupt index are all keys of the table.
    pub(crate) fn corrupt_ranges(&self) -> Vec<(u64, KeyBounds)> {
        let offsets: Vec<u64> = self.corrupt_blocks.lock().keys().copied().collect();
        let info = &self.properties.info;
        let range = |offset| {
            let whole_table = || (info.smallest.clone(), info.largest.clone());
            let block_range = self.with_top_index(|top| self.find_data_block(top, offset));
            (offset, block_range.ok().flatten().unwrap_or_else(whole_table))
        };
        offsets.into_iter().map(range).collect()
    }

    /// Lets compactions skip the corrupt block at `offset`, whose entries no reader can see.
    pub(crate) fn allow_skipping(&self, offset: u64) {
        self.corrupt_blocks.lock().insert(offset, true);
    }

    /// Returns the offsets that were passed to [`TableReader::allow_skipping`], in order.
    pub(crate) fn skippable_blocks(&self) -> Vec<u64> {
        let blocks = self.corrupt_blocks.lock();
        blocks
            .iter()
            .filter(|(_, is_skippable)| **is_skippable)
            .map(|(offset, _)| *offset)
            .collect()
    }

    /// Returns bounds on the keys of the data block at `offset`, from the separators around it.
    fn find_data_block(&self, top: &Index, offset: u64) -> Option<KeyBounds> {
        let info = &self.properties.info;
        let find = |index: &Index, mut lower: Vec<u8>| {
            let position =
                (0..index.count()).find(|i| u64::from(index.handle(*i).offset) == offset)?;
            if position > 0 {
                lower = index.separator_key(position - 1);
            }
            Some((lower, index.separator_key(position).min(info.largest.clone())))
        };
        if !self.is_partitioned() {
            return find(top, info.smallest.clone());
        }
        (0..top.count()).find_map(|number| {
            let previous = number.checked_sub(1).map(|previous| top.separator_key(previous));
            find(
                &*self.partition(number, false).ok()?,
                previous.unwrap_or_else(|| info.smallest.clone()),
            )
        })
    }
}
