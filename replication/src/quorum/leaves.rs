//! The stored Merkle leaves of a keyspace whose tablets may have split.
//!
//! Each tablet count that the keyspace has had is a *level* with its own leaves, 4096 per tablet.
//! The *depth* of a level is the number of doublings since, at most 12. A write adds its change to
//! the leaf of depth 0, so a split writes nothing.
//!
//! ```text
//! depth 1:  |    a    |    b    |     the records at the split
//! depth 0:  | a0 | a1 | b0 | b1 |     the changes since
//!
//! stored number of a leaf:  (count of its level - first count) * 4096 + number within its level
//! ```
//!
//! Invariant: a leaf plus the finer leaves in it is the sum of its records' version hashes, unless
//! a coarser leaf that contains it is nonzero. *Refinement* recomputes the leaves of depth 0 in the
//! background, and deletes the others.

use crate::base::ids::{KeyspaceId, RangeId, TabletId};
use crate::base::token::{Ranges, Tablets, Token};
use crate::cluster::Keyspace;
use crate::protocol::EngineContext;
use crate::storage::{
    Change, ColumnFamily, LEAVES_PER_TABLET, Leaf, Span, Store, StoreError, visit_digests,
};
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

/// The numbering of the stored leaves of a keyspace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Levels {
    pub(crate) ranges: Ranges,
    /// The tablets of depth 0.
    pub(crate) tablets: Tablets,
}

impl Levels {
    #[inline]
    pub(crate) fn of(keyspace: &Keyspace) -> Levels {
        Levels { ranges: keyspace.ranges(), tablets: keyspace.settings().tablets }
    }

    /// Returns the depth of the coarsest level.
    pub(crate) fn depth(self) -> u32 {
        self.tablets.count().ilog2() - self.ranges.first.count().ilog2()
    }

    /// Returns the stored leaf of level `depth` that contains the leaf `number` of depth 0.
    #[inline]
    pub(crate) fn stored(self, depth: u32, number: u32) -> Leaf {
        let first_range = self.ranges.id(self.tablets.halved(depth as usize), TabletId(0));
        Leaf(first_range.0 * LEAVES_PER_TABLET + (number >> depth))
    }

    /// Returns the depth of a stored leaf, and the first leaf of depth 0 in it. Returns `None` for
    /// a leaf of a higher tablet count.
    pub(crate) fn locate(self, stored: Leaf) -> Option<(u32, Leaf)> {
        let (tablets, tablet) = self.ranges.locate(RangeId(stored.0 / LEAVES_PER_TABLET))?;
        let depth = self.tablets.count().ilog2().checked_sub(tablets.count().ilog2())?;
        Some((depth, Leaf((Leaf::first(tablet).0 + stored.0 % LEAVES_PER_TABLET) << depth)))
    }

    /// Returns the stored leaf to which a write of `token` adds its change.
    #[inline]
    pub(crate) fn leaf_of(self, token: Token) -> Leaf {
        self.stored(0, Leaf::of(self.tablets, token).0)
    }

    /// Returns the keys of level `depth` that overlap `leaves`, which are at least one of depth 0.
    pub(crate) fn span(self, depth: u32, leaves: &Range<u32>) -> Span {
        let end = Leaf(self.stored(depth, leaves.end - 1).0 + 1);
        Span { start: self.stored(depth, leaves.start).stored(), end: Some(end.stored()) }
    }

    /// Returns the keys of a tablet's leaves in each level, from depth 0 on.
    pub(crate) fn spans(self, tablet: TabletId) -> impl Iterator<Item = Span> {
        (0..=self.depth()).map(move |depth| self.span(depth, &Leaf::all_of(tablet)))
    }

    /// Returns the keys above depth 0, from the stored leaf `first` on.
    pub(crate) fn coarser_span(self, first: Leaf) -> Span {
        Span { start: first.stored(), end: Some(self.stored(0, 0).stored()) }
    }

    /// Returns the keys of the levels of higher tablet counts.
    pub(crate) fn finer_span(self) -> Span {
        Span { start: self.stored(0, self.tablets.count() * LEAVES_PER_TABLET).stored(), end: None }
    }
}

/// The progress of refinement in the tablets of one engine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeafState {
    /// The count at which those tablets were found to have only leaves of depth 0.
    pub(super) refined: Option<Tablets>,
    /// The tablet whose refinement began last, unless it was dropped since.
    pub(super) refining: Option<TabletId>,
}

impl LeafState {
    /// Returns true if the leaves of depth 0 are known to be complete.
    pub(crate) fn is_refined(&self, levels: Levels) -> bool {
        levels.depth() == 0 || self.refined == Some(levels.tablets)
    }

    /// Returns the changes that delete all leaves of a tablet, and voids its refinement.
    pub(crate) fn drop_tablet(&mut self, cx: &EngineContext<'_>, tablet: TabletId) -> Vec<Change> {
        self.refining.take_if(|refining| *refining == tablet);
        let delete = |span| Change::DeleteSpan(ColumnFamily::LeafDigests(cx.id), span);
        Levels::of(cx.keyspace()).spans(tablet).map(delete).collect()
    }
}

/// The Merkle leaves of a token range on one replica.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Leaves {
    /// A token belongs to the leaf `token >> shift`. No leaf is wider than a tablet.
    pub shift: u32,
    /// The leaves whose digest is not 0, in ascending order. A digest is the wrapping sum of the
    /// version hashes of the leaf's records.
    pub digests: Vec<(u64, u64)>,
}

/// Reads the whole leaves that overlap `tokens`, from a store that a node may be using. After a
/// split they keep their old width until the node has refined them.
///
/// Returns `None` if the store has leaves of a higher tablet count than `keyspace`.
///
/// # Errors
/// A [`StoreError`] if a scan fails or a digest is corrupt.
pub fn read(
    store: &(impl Store + ?Sized),
    id: KeyspaceId,
    keyspace: &Keyspace,
    tokens: RangeInclusive<u64>,
) -> Result<Option<Leaves>, StoreError> {
    let reader = Reader { store, id, levels: Levels::of(keyspace) };
    let leaves = reader.leaves(tokens)?;
    Ok(reader.is_current()?.then_some(leaves))
}

/// Returns the Merkle root of each tablet, from a store that a node may be using. Replicas with the
/// same versions of the same keys have equal roots, whether or not they have refined their leaves.
///
/// Returns `None` if the store has leaves of a higher tablet count than `keyspace`.
///
/// # Errors
/// A [`StoreError`] if a scan fails or a digest is corrupt.
pub fn roots(
    store: &(impl Store + ?Sized),
    id: KeyspaceId,
    keyspace: &Keyspace,
) -> Result<Option<Vec<u64>>, StoreError> {
    let levels = Levels::of(keyspace);
    let reader = Reader { store, id, levels };
    let coarse = reader.tablet_sums(levels.coarser_span(Leaf(0)))?;
    let all_leaves = 0..levels.tablets.count() * LEAVES_PER_TABLET;
    let mut roots = reader.tablet_sums(levels.span(0, &all_leaves))?;
    for ((tablet, root), coarse) in levels.tablets.all().zip(&mut roots).zip(coarse) {
        if coarse != 0 {
            let digests = reader.leaves(levels.tablets.tokens(tablet))?.digests;
            *root = digests.iter().fold(0, |sum, (_, digest)| sum.wrapping_add(*digest));
        }
    }
    Ok(reader.is_current()?.then_some(roots))
}

/// Reads leaves outside the engine, and so without a snapshot.
struct Reader<'a, S: ?Sized> {
    store: &'a S,
    id: KeyspaceId,
    levels: Levels,
}

impl<S: Store + ?Sized> Reader<'_, S> {
    /// Calls `visit` with each nonzero digest in `span`, and the first leaf of depth 0 in its leaf.
    fn visit(&self, span: Span, mut visit: impl FnMut(Leaf, u64)) -> Result<(), StoreError> {
        visit_digests(self.store, self.id, span, |stored, digest| {
            if digest != 0 {
                visit(self.levels.locate(stored)?.1, digest);
            }
            Some(())
        })
    }

    fn scan(&self, span: Span) -> Result<Vec<(Leaf, u64)>, StoreError> {
        let mut digests = Vec::new();
        self.visit(span, |leaf, digest| digests.push((leaf, digest)))?;
        Ok(digests)
    }

    fn tablet_sums(&self, span: Span) -> Result<Vec<u64>, StoreError> {
        let mut sums = vec![0u64; self.levels.tablets.count() as usize];
        self.visit(span, |leaf, digest| {
            let sum = &mut sums[leaf.tablet().0 as usize];
            *sum = sum.wrapping_add(digest);
        })?;
        Ok(sums)
    }

    fn is_current(&self) -> Result<bool, StoreError> {
        let mut is_current = true;
        visit_digests(self.store, self.id, self.levels.finer_span(), |_, _| {
            is_current = false;
            Some(())
        })?;
        Ok(is_current)
    }

    fn leaves(&self, tokens: RangeInclusive<u64>) -> Result<Leaves, StoreError> {
        let tablets = self.levels.tablets;
        if tokens.is_empty() {
            return Ok(Leaves { shift: Leaf::width(tablets).ilog2(), digests: Vec::new() });
        }
        let [first, last] = [tokens.start(), tokens.end()].map(|it| Leaf::of(tablets, Token(*it)));
        // Each repetition follows a refinement, and a tablet has only one.
        loop {
            if let Some(leaves) = self.try_leaves(first.0..last.0 + 1)? {
                return Ok(leaves);
            }
        }
    }

    /// Adds up the levels at the width of the coarsest. Returns `None` if a refinement interfered.
    fn try_leaves(&self, mut leaves: Range<u32>) -> Result<Option<Leaves>, StoreError> {
        let (mut sums, mut coarse_levels, mut coarsest) = (BTreeMap::new(), Vec::new(), 0);
        for depth in (0..=self.levels.depth()).rev() {
            let span = self.levels.span(depth, &leaves);
            let digests = self.scan(span.clone())?;
            if !digests.is_empty() && depth > coarsest {
                coarsest = depth;
                leaves = leaves.start >> depth << depth..leaves.end.next_multiple_of(1 << depth);
            }
            for (leaf, digest) in &digests {
                let sum = sums.entry(u64::from(leaf.0 >> coarsest)).or_insert(0u64);
                *sum = sum.wrapping_add(*digest);
            }
            if !digests.is_empty() && depth > 0 {
                coarse_levels.push((span, digests));
            }
        }
        for (span, digests) in coarse_levels {
            if self.scan(span)? != digests {
                return Ok(None);
            }
        }
        let digests = sums.into_iter().filter(|(_, digest)| *digest != 0).collect();
        Ok(Some(Leaves { shift: Leaf::width(self.levels.tablets).ilog2() + coarsest, digests }))
    }
}
