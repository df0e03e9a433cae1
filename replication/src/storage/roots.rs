//! Computes the roots of a store's Merkle trees, so that replicas can be compared without reading
//! their records.

use super::{ColumnFamily, Leaf, PageLimits, Span, Store, StoreError, StoreRequest, StoreResponse};
use crate::base::ids::KeyspaceId;
use crate::base::token::Tablets;

/// The number of bytes of leaf digests to read per scan.
const PAGE_BYTES: usize = 1 << 20;

/// Returns the Merkle root of each tablet: the sum of its leaf digests, or 0 for an empty tablet.
///
/// Replicas with the same versions of the same keys have equal roots. Different replicas collide
/// with probability 2^-64. This reads a few bytes per leaf and no records.
///
/// For a keyspace that may have split, use [`leaves::roots`](crate::quorum::leaves::roots).
///
/// # Errors
/// A [`StoreError`] if a scan fails or a leaf digest is corrupt.
pub fn roots(store: &impl Store, id: KeyspaceId, tablets: Tablets) -> Result<Vec<u64>, StoreError> {
    let mut roots = vec![0u64; tablets.count() as usize];
    visit_digests(store, id, Span::prefix(&[]), |leaf, digest| {
        let root = roots.get_mut(leaf.tablet().0 as usize)?;
        *root = root.wrapping_add(digest);
        Some(())
    })?;
    Ok(roots)
}

/// Calls `visit` with each stored leaf in `span` and its digest. `None` marks the leaf as corrupt.
pub(crate) fn visit_digests(
    store: &(impl Store + ?Sized),
    id: KeyspaceId,
    span: Span,
    mut visit: impl FnMut(Leaf, u64) -> Option<()>,
) -> Result<(), StoreError> {
    let (family, mut remaining_span) = (ColumnFamily::LeafDigests(id), Some(span));
    while let Some(span) = remaining_span.take() {
        let request = StoreRequest::Scan(family, span.clone(), PageLimits::bytes(PAGE_BYTES));
        let StoreResponse::Page { entries, is_last } = store.execute(&request)? else { break };
        remaining_span = entries.last().filter(|_| !is_last).map(|(last, _)| span.after(last));
        for (leaf, digest) in entries {
            let decoded = Leaf::from_stored(&leaf).zip(Leaf::decode_digest(&digest));
            decoded.and_then(|(leaf, digest)| visit(leaf, digest)).ok_or(StoreError::Corruption)?;
        }
    }
    Ok(())
}
