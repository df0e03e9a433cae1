//! The keys whose values in a blob file were found to be corrupt.

use std::collections::BTreeMap;

/// The number of values that are listed one by one. A corrupt dictionary or a truncated file can
/// affect far more.
const LISTED_VALUES_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
pub(crate) struct CorruptValues {
    /// The key of each value, by the offset of its frame.
    pub(crate) listed: BTreeMap<u32, Vec<u8>>,
    /// The smallest and the largest key of all further values.
    pub(crate) unlisted_range: Option<(Vec<u8>, Vec<u8>)>,
}

impl CorruptValues {
    pub(super) fn insert(&mut self, frame_offset: u32, key: &[u8]) {
        if self.listed.len() < LISTED_VALUES_MAX || self.listed.contains_key(&frame_offset) {
            self.listed.insert(frame_offset, key.to_vec());
            return;
        }
        let (smallest, largest) =
            self.unlisted_range.get_or_insert_with(|| (key.to_vec(), key.to_vec()));
        if key < &smallest[..] {
            key.clone_into(smallest);
        } else if key > &largest[..] {
            key.clone_into(largest);
        }
    }
}
