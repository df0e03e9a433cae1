//! Helpers for lists of records and pages of store entries.

use super::message::Records;
use crate::base::ids::TabletId;
use crate::protocol::EngineContext;
use crate::storage::{Span, token_of};
use crate::version::Record;
use bytes::Bytes;

/// Pairs of stored key and decoded record.
pub(crate) type DecodedRecords = Vec<(Bytes, Record)>;

pub(crate) fn encode(records: &[(Bytes, Record)]) -> Records {
    records.iter().map(|(key, record)| (key.clone(), Bytes::from(record.encode()))).collect()
}

/// Decodes all records, or returns `None` if any is malformed.
pub(crate) fn decode(records: &[(Bytes, Bytes)]) -> Option<DecodedRecords> {
    let mut decoded = DecodedRecords::with_capacity(records.len());
    for (key, record) in records {
        decoded.push((key.clone(), Record::decode(record).ok()?));
    }
    Some(decoded)
}

/// Returns the total size of encoded records and their keys.
pub(crate) fn size_bytes(records: &[(Bytes, Bytes)]) -> usize {
    records.iter().map(|(key, record)| key.len() + record.len()).sum()
}

/// Returns the index of `key` in records that are sorted by key.
pub(crate) fn index_of_key<T>(records: &[(Bytes, T)], key: &Bytes) -> Option<usize> {
    records.binary_search_by(|entry| entry.0.cmp(key)).ok()
}

/// Like [`index_of_key`], for a key that is usually at `position`, because its list is sorted too.
#[inline]
pub(crate) fn index_of_key_at<T>(
    records: &[(Bytes, T)],
    key: &Bytes,
    position: usize,
) -> Option<usize> {
    let is_there = records.get(position).is_some_and(|entry| entry.0 == *key);
    if is_there { Some(position) } else { index_of_key(records, key) }
}

/// Returns the key at which the page after `entries` starts, or `None` after the last page.
pub(crate) fn next_page_start(entries: &[(Bytes, Bytes)], is_last: bool) -> Option<Bytes> {
    let (key, _) = entries.last().filter(|_| !is_last)?;
    Some(successor(key))
}

/// Returns the smallest key above `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the tablet of a stored key.
pub(crate) fn tablet_of(cx: &EngineContext<'_>, key: &[u8]) -> TabletId {
    cx.keyspace().tablet_of(token_of(key))
}

/// Returns the span of a tablet's record keys.
pub(crate) fn tablet_span(cx: &EngineContext<'_>, tablet: TabletId) -> Span {
    Span::tablet(cx.keyspace().settings().tablets, tablet)
}

/// Returns whether stored keys are in more than one tablet.
pub(crate) fn spans_tablets<'a>(
    cx: &EngineContext<'_>,
    keys: impl Iterator<Item = &'a Bytes>,
) -> bool {
    let mut tablets = keys.map(|key| tablet_of(cx, key));
    tablets.next().is_some_and(|first| tablets.any(|tablet| tablet != first))
}
