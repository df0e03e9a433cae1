//! Adds up the version hashes of records by Merkle leaf, for
//! [`StoreRequest::SumRecords`](super::StoreRequest::SumRecords).

use super::{Leaf, StoreResponse, token_of};
use crate::base::token::{Tablets, Token};
use crate::version::{Record, hash_only_version, head_of};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The digests of the first leaves of a span, as computed from their records.
#[derive(Debug)]
pub(crate) struct RecordSums {
    pub(crate) sums: BTreeMap<Leaf, u64>,
    /// The first leaf that `sums` does not cover, or `None` if it covers the span.
    pub(crate) end: Option<Leaf>,
}

impl RecordSums {
    /// Decodes a page of sums or of records. Returns `None` if an entry is malformed.
    pub(crate) fn decode(tablets: Tablets, response: StoreResponse) -> Option<RecordSums> {
        let StoreResponse::Page { entries, is_last } = response else { return None };
        let is_sum = |key: &[u8]| key.len() == size_of::<Token>();
        let leaf_of = |key: &[u8]| Leaf::of(tablets, token_of(key));
        let last_key = entries.last().map(|(key, _)| key).filter(|_| !is_last);
        let end = last_key.map(|key| Leaf(leaf_of(key).0 + u32::from(is_sum(key))));
        let mut sums = BTreeMap::new();
        for (key, value) in entries.iter().filter(|(key, _)| Some(leaf_of(key)) != end) {
            let hash = if is_sum(key) { Leaf::decode_digest(value) } else { hash_head(key, value) };
            let sum = sums.entry(leaf_of(key)).or_insert(0u64);
            *sum = sum.wrapping_add(hash?);
        }
        Some(RecordSums { sums, end })
    }
}

/// Returns the version hash of a stored record, or `None` if its version data is cut short.
fn hash_head(key: &[u8], stored: &[u8]) -> Option<u64> {
    let head = head_of(stored);
    hash_only_version(key, head)
        .or_else(|| Some(Record::decode(&Bytes::copy_from_slice(head)).ok()?.version_hash(key)))
}

/// Returns a page of sums as of `snapshot`. It reads a blob only if its head is cut short.
#[cfg(feature = "lsm")]
pub(super) fn read(
    keyspace: &treering_lsm::Keyspace,
    snapshot: treering_lsm::Snapshot,
    span: &super::Span,
    tablets: Tablets,
    bytes_max: usize,
) -> Result<StoreResponse, treering_lsm::Error> {
    use treering_lsm::{Error, ReadOptions};
    let options = ReadOptions {
        snapshot: Some(snapshot),
        fill_cache: false,
        lower_bound: Some(span.start.to_vec()),
        upper_bound: span.end.as_deref().map(<[u8]>::to_vec),
        read_ahead: true,
    };
    let hash_whole = |key: &[u8]| -> Result<u64, Error> {
        let stored = keyspace.get_with(key, &options)?;
        stored.and_then(|stored| hash_head(key, &stored)).ok_or_else(|| {
            Error::corruption(std::path::Path::new(&keyspace.name()), 0, "malformed record")
        })
    };
    let mut cursor = keyspace.inline_only().cursor(&options)?;
    let (mut entries, mut bytes) = (Vec::new(), 0);
    let mut has_entry = cursor.seek_to_first()?;
    while has_entry && bytes < bytes_max.max(1) {
        let (span, mut sum) = (Leaf::of(tablets, token_of(cursor.key())).span(tablets), 0u64);
        while has_entry && token_of(cursor.key()) <= span.last_token() {
            let (key, head) = (cursor.key(), cursor.value());
            sum = sum.wrapping_add(hash_head(key, head).map_or_else(|| hash_whole(key), Ok)?);
            bytes += key.len() + head.len();
            has_entry = cursor.next()?;
        }
        entries.push((span.start, Bytes::copy_from_slice(&sum.to_le_bytes())));
    }
    Ok(StoreResponse::Page { entries, is_last: !has_entry })
}
