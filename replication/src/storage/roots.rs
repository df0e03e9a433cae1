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
/// # Errors
/// A [`StoreError`] if a scan fails or a leaf digest is corrupt.
pub fn roots(store: &impl Store, id: KeyspaceId, tablets: Tablets) -> Result<Vec<u64>, StoreError> {
    let mut roots = vec![0u64; tablets.count() as usize];
    let mut remaining_span = Some(Span { start: bytes::Bytes::new(), end: None });
    while let Some(span) = remaining_span.take() {
        let request = StoreRequest::Scan(
            ColumnFamily::LeafDigests(id),
            span.clone(),
            PageLimits::bytes(PAGE_BYTES),
        );
        let StoreResponse::Page { entries, is_last } = store.execute(&request)? else { break };
        remaining_span = entries.last().filter(|_| !is_last).map(|(last, _)| span.after(last));
        for (leaf, digest) in entries {
            let digest = Leaf::decode_digest(&digest);
            let (Some(leaf), Some(digest)) = (Leaf::from_stored(&leaf), digest) else {
                return Err(StoreError::Corruption);
            };
            let root = roots.get_mut(leaf.tablet().0 as usize).ok_or(StoreError::Corruption)?;
            *root = root.wrapping_add(digest);
        }
    }
    Ok(roots)
}
