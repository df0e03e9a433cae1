//! The Merkle tree of a tablet (a token range), as read from the store.
//!
//! Each leaf stores the sum of its records' version hashes, and inner nodes are sums of leaves.
//! After a split, the tree is the sum of several [levels](crate::quorum::leaves).

use crate::base::ids::TabletId;
use crate::protocol::EngineContext;
use crate::quorum::leaves::{LeafState, Levels};
use crate::storage::{ColumnFamily, Leaf, PageLimits, Span, StoreRequest};
use bytes::Bytes;

/// The leaves of a tablet whose digest is not 0. A small tablet has few of them.
#[derive(Debug, Default)]
pub(super) struct Tree {
    /// In ascending order. A coarse leaf has the index of the first leaf in it.
    leaves: Vec<(u32, u64)>,
    /// Only the digests of aligned runs of `2^depth` leaves are exact.
    pub(super) depth: u32,
    missing_level_count: usize,
}

impl Tree {
    /// Returns an empty tree, and the spans of the levels to add to it. They must be read in one
    /// step of the engine, so that no refinement comes between them.
    pub(super) fn plan(levels: Levels, state: &LeafState, tablet: TabletId) -> (Tree, Vec<Span>) {
        let is_refined = state.is_refined(levels);
        let missing_level_count = if is_refined { 1 } else { levels.depth() as usize + 1 };
        let spans = levels.spans(tablet).take(missing_level_count).collect();
        (Tree { missing_level_count, ..Tree::default() }, spans)
    }

    /// Adds the stored digests of a level, and returns whether the tree is complete. Returns `None`
    /// if one is malformed.
    pub(super) fn add_level(
        &mut self,
        levels: Levels,
        tablet: TabletId,
        entries: &[(Bytes, Bytes)],
    ) -> Option<bool> {
        self.leaves.reserve(entries.len());
        for (key, value) in entries {
            let (depth, leaf) = levels.locate(Leaf::from_stored(key)?)?;
            let digest = Leaf::decode_digest(value).filter(|_| leaf.tablet() == tablet)?;
            if digest != 0 {
                self.leaves.push((leaf.0 - Leaf::first(tablet).0, digest));
                self.depth = self.depth.max(depth);
            }
        }
        if self.depth > 0 {
            self.leaves.sort_unstable();
        }
        self.missing_level_count -= 1;
        Some(self.missing_level_count == 0)
    }

    pub(super) fn nonempty_leaf_count(&self) -> usize {
        self.leaves.len()
    }

    /// Returns the digest of the `width` leaves from `first_leaf` on.
    pub(super) fn digest(&self, first_leaf: u16, width: u16) -> u64 {
        let range = u32::from(first_leaf)..u32::from(first_leaf) + u32::from(width);
        let leaves = &self.leaves[self.leaves.partition_point(|(index, _)| *index < range.start)..];
        let leaves = leaves.iter().take_while(|(index, _)| *index < range.end);
        leaves.fold(0, |sum, (_, digest)| sum.wrapping_add(*digest))
    }
}

/// Returns the store call that reads all leaf digests in `span`, which is within one tablet.
pub(super) fn scan_digests(cx: &EngineContext<'_>, span: Span) -> StoreRequest {
    StoreRequest::Scan(ColumnFamily::LeafDigests(cx.id), span, PageLimits::bytes(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::token::{Ranges, Tablets};

    #[test]
    fn digests_are_sums_of_the_leaves_of_the_tablet_in_all_levels() {
        let [first, tablets] = [2, 4].map(|count| Tablets::new(count).unwrap());
        let (levels, tablet) = (Levels { ranges: Ranges { first }, tablets }, TabletId(1));
        let entry = |number: u32, digest: u64| {
            (Leaf(number).stored(), Bytes::copy_from_slice(&digest.to_le_bytes()))
        };
        let own = [(0, u64::MAX), (5, 0), (63, 3), (64, 10), (4095, 100)];
        let own = own.map(|(index, digest)| entry(3 * 4096 + index, digest));
        let (mut tree, _) = Tree::plan(levels, &LeafState::default(), tablet);
        assert_eq!(tree.add_level(levels, TabletId(2), &own), None);
        assert_eq!(tree.add_level(levels, tablet, &[entry(2047, 1)]), None);
        assert_eq!(tree.add_level(levels, tablet, &own), Some(false));
        let ranges = [(0, 4096), (0, 64), (64, 64), (63, 1), (62, 1), (u16::MAX, u16::MAX)];
        assert_eq!(ranges.map(|(first, width)| tree.digest(first, width)), [112, 2, 10, 3, 0, 0]);
        assert_eq!((tree.nonempty_leaf_count(), tree.depth), (4, 0));

        assert_eq!(tree.add_level(levels, tablet, &[entry(2048 + 31, 1000)]), Some(true));
        assert_eq!((tree.digest(62, 2), tree.digest(0, 4096), tree.depth), (1003, 1112, 1));
    }
}
