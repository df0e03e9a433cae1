//! The Merkle tree of a tablet (a token range), as read from the store.
//!
//! Each leaf stores the sum of its records' version hashes, and inner nodes are sums of leaves.

use crate::base::ids::TabletId;
use crate::storage::{LEAVES_PER_TABLET, Leaf};
use bytes::Bytes;

/// The leaves whose digest is not 0, in order. A small tablet has few of them.
#[derive(Debug, Default)]
pub(super) struct Tree(Vec<(u32, u64)>);

impl Tree {
    /// Decodes the stored digests of a tablet, in key order. Returns `None` if one is malformed.
    pub(super) fn decode(tablet: TabletId, entries: &[(Bytes, Bytes)]) -> Option<Tree> {
        let mut leaves = Vec::with_capacity(entries.len());
        for (key, value) in entries {
            let index = Leaf::from_stored(key)?.0.checked_sub(Leaf::first(tablet).0)?;
            let digest = Leaf::decode_digest(value).filter(|_| index < LEAVES_PER_TABLET)?;
            leaves.extend((digest != 0).then_some((index, digest)));
        }
        Some(Tree(leaves))
    }

    pub(super) fn nonempty_leaf_count(&self) -> usize {
        self.0.len()
    }

    /// Returns the digest of the `width` leaves from `first_leaf` on.
    pub(super) fn digest(&self, first_leaf: u16, width: u16) -> u64 {
        let range = u32::from(first_leaf)..u32::from(first_leaf) + u32::from(width);
        let leaves = &self.0[self.0.partition_point(|(index, _)| *index < range.start)..];
        let leaves = leaves.iter().take_while(|(index, _)| *index < range.end);
        leaves.fold(0, |sum, (_, digest)| sum.wrapping_add(*digest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_sums_of_the_leaves_of_the_tablet() {
        let (tablet, width) = (TabletId(2), LEAVES_PER_TABLET as u16);
        let entry = |(index, digest): (u32, u64)| {
            let key = Leaf(Leaf::first(tablet).0 + index).to_bytes();
            (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&digest.to_le_bytes()))
        };
        let entries = [(0, u64::MAX), (5, 0), (63, 3), (64, 10), (4095, 100)].map(entry);
        let tree = Tree::decode(tablet, &entries).unwrap();
        let ranges = [(0, width), (0, 64), (64, 64), (63, 1), (62, 1), (u16::MAX, u16::MAX)];
        assert_eq!(ranges.map(|(first, width)| tree.digest(first, width)), [112, 2, 10, 3, 0, 0]);
        assert_eq!(tree.nonempty_leaf_count(), 4);
        assert!(Tree::decode(tablet, &[entry((LEAVES_PER_TABLET, 1))]).is_none());
        assert!(Tree::decode(TabletId(3), &entries).is_none());
    }
}
