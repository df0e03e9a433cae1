//! Merges the records that replicas have returned, and builds the client's view of the result.

use crate::base::ids::NodeId;
use crate::quorum::message::Records;
use crate::quorum::records::{DecodedRecords, index_of_key};
use crate::request::{ReadEntry, ReadTarget, Value};
use crate::storage::Key;
use crate::version::{Conflict, Record, Sibling, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The records of one replica. Those of the local replica are in their stored form.
#[derive(Debug)]
pub(super) struct ReplicaResponse {
    pub(super) node: NodeId,
    pub(super) records: Records,
    pub(super) until: Option<Bytes>,
}

impl ReplicaResponse {
    /// Returns the merged records that the replica lacks or has in another version.
    pub(super) fn missing(&self, merged: &[(Bytes, Record)]) -> DecodedRecords {
        let is_missing = |(key, record): &&(Bytes, Record)| {
            let index = index_of_key(&self.records, key);
            let stored = index.and_then(|index| Record::decode_stored(&self.records[index].1).ok());
            stored.is_none_or(|stored| !stored.is_same_version(record))
        };
        merged.iter().filter(is_missing).cloned().collect()
    }
}

/// The merged responses, in key order. They cover the keys below `until`, or those from `until` on
/// in a reverse scan.
#[derive(Debug)]
pub(super) struct MergedResponses {
    pub(super) records: DecodedRecords,
    pub(super) until: Option<Bytes>,
}

impl MergedResponses {
    /// Merges the records in the key range that all responses cover. Returns `None` if a record
    /// cannot be decoded. With `is_final`, the result will not be stored or merged.
    pub(super) fn new(
        responses: &[ReplicaResponse],
        target: &ReadTarget,
        conflict: Conflict,
        is_final: bool,
    ) -> Option<MergedResponses> {
        if let [ReplicaResponse { records: stored, until, .. }] = responses {
            let mut records = DecodedRecords::with_capacity(stored.len());
            for (key, bytes) in stored {
                records.push((key.clone(), Record::default()));
                let (_, record) = records.last_mut()?;
                match is_final {
                    true => record.decode_for_reading(bytes)?,
                    false => record.decode_stored_in_place(bytes).ok()?,
                }
            }
            return Some(MergedResponses { records, until: until.clone() });
        }
        let boundaries = responses.iter().filter_map(|response| response.until.clone());
        let until = if target.is_reverse() { boundaries.max() } else { boundaries.min() };
        let mut merged: BTreeMap<Bytes, (Bytes, Record)> = BTreeMap::new();
        for (key, bytes) in responses.iter().flat_map(|response| &response.records) {
            if until.as_ref().is_some_and(|until| (key >= until) != target.is_reverse()) {
                continue;
            }
            match merged.get_mut(key) {
                Some((first_encoding, _)) if first_encoding == bytes => {}
                Some((_, record)) => {
                    let other = Record::decode_stored(bytes).ok()?;
                    record.merge(&other, conflict, &Watermark::NONE, &Watermark::NONE);
                }
                None => {
                    merged.insert(key.clone(), (bytes.clone(), Record::decode_stored(bytes).ok()?));
                }
            }
        }
        let records = merged.into_iter().map(|(key, (_, record))| (key, record)).collect();
        Some(MergedResponses { records, until })
    }

    /// Returns the digest that a replica with the same versions reports.
    pub(super) fn digest(&self) -> u64 {
        let hashes = self.records.iter().map(|(key, record)| record.version_hash(key));
        hashes.fold(0, u64::wrapping_add)
    }

    /// Returns the entries for a client, without the values that have expired by `wall_ms`.
    pub(super) fn entries(
        &self,
        target: &ReadTarget,
        latest_only: bool,
        wall_ms: u64,
    ) -> Vec<ReadEntry> {
        let view = |key: Key, record: &Record| client_view(key, record, latest_only, wall_ms);
        if let ReadTarget::Keys(keys) = target {
            let entry = |key: &Key| match index_of_key(&self.records, key.stored()) {
                Some(index) => view(key.clone(), &self.records[index].1),
                None => view(key.clone(), &Record::default()),
            };
            return keys.iter().map(entry).collect();
        }
        let mut entries = Vec::with_capacity(self.records.len());
        entries.extend(self.records.iter().filter_map(|(key, record)| {
            let entry = view(Key::from_stored(key.clone()).ok()?, record);
            (!entry.values.is_empty()).then_some(entry)
        }));
        if target.is_reverse() {
            entries.reverse();
        }
        entries
    }
}

/// Returns the live values of a record, or only the latest one.
fn client_view(key: Key, record: &Record, latest_only: bool, wall_ms: u64) -> ReadEntry {
    let value = |sibling: &Sibling| {
        let value = sibling.value.clone()?;
        Some(Value { value, time: sibling.time, expires: sibling.expires })
    };
    let latest = record.latest();
    let values = if latest_only || record.siblings().len() < 2 {
        latest.filter(|sibling| sibling.is_live(wall_ms)).and_then(value).into_iter().collect()
    } else {
        record.live(wall_ms).into_iter().filter_map(value).collect()
    };
    let time = latest.map(|sibling| sibling.time).unwrap_or_default();
    ReadEntry { key, values, seen: record.causal_context(), time }
}
