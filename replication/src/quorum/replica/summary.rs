//! Data derived from a record: its contribution to a Merkle leaf digest, and its entry in the
//! tombstone index.

use crate::protocol::EngineContext;
use crate::quorum::leaves::Levels;
use crate::storage::{Change, ColumnFamily, token_of};
use crate::version::Record;
use bytes::Bytes;

/// The state that the Merkle tree and the tombstone index hold for one record.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct RecordSummary {
    /// The amount that the record adds to its leaf's digest.
    pub(super) hash: u64,
    /// The record, or part of its metadata, can become purgeable without another write.
    pub(super) is_tombstone: bool,
}

impl RecordSummary {
    pub(super) fn of(key: &[u8], record: &Record) -> RecordSummary {
        let is_tombstone = !record.is_empty()
            && (record.has_unresolved_retries()
                || record
                    .siblings()
                    .iter()
                    .all(|sibling| sibling.value.is_none() || sibling.expires.is_some()));
        RecordSummary { hash: version_hash(key, record), is_tombstone }
    }
}

/// A record as it was before a job changed it.
pub(super) struct OldRecord<'a> {
    /// The stored bytes, or `None` if the key was absent. With `head`, they are cut short.
    pub(super) stored: Option<&'a Bytes>,
    /// The record with every value empty, if only its head was read.
    pub(super) head: Option<Box<Record>>,
    pub(super) summary: RecordSummary,
    /// The record has one value and no state left by retried writes.
    pub(super) is_simple: bool,
}

impl<'a> OldRecord<'a> {
    pub(super) fn new(key: &[u8], record: &Record, stored: Option<&'a Bytes>) -> OldRecord<'a> {
        let is_simple = matches!(record.siblings(), [only] if !only.is_again)
            && !record.has_unresolved_retries();
        OldRecord { stored, head: None, summary: RecordSummary::of(key, record), is_simple }
    }

    /// Like [`OldRecord::new`], for a record whose values were not read.
    pub(super) fn from_head(key: &[u8], head: &Record, start: &'a Bytes) -> OldRecord<'a> {
        let old = OldRecord::new(key, head, Some(start));
        OldRecord { head: Some(Box::new(head.clone())), ..old }
    }
}

/// Returns the amount that a record adds to the digest of its Merkle leaf.
pub(crate) fn version_hash(key: &[u8], record: &Record) -> u64 {
    if record.is_empty() { 0 } else { record.version_hash(key) }
}

/// Returns the change that adds `delta` to the digest of the key's leaf.
pub(super) fn digest_change(cx: &EngineContext<'_>, key: &Bytes, delta: u64) -> Change {
    let leaf = Levels::of(cx.keyspace()).leaf_of(token_of(key));
    Change::Add(cx.id, leaf, delta as i64)
}

/// Returns the change, if any, that adds the key to the tombstone index or removes it.
pub(super) fn tombstone_change(
    cx: &EngineContext<'_>,
    key: &Bytes,
    was_tombstone: bool,
    is_tombstone: bool,
) -> Option<Change> {
    let index = ColumnFamily::EngineState(cx.id);
    match (was_tombstone, is_tombstone) {
        (false, true) => Some(Change::Put(index, key.clone(), Bytes::new())),
        (true, false) => Some(Change::Delete(index, key.clone())),
        _ => None,
    }
}
