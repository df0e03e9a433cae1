//! Reads the records that a node holds as a substitute.

use super::fetch::{self, stored_page_of};
use super::held_format::HEADER_BYTES;
use crate::engine::{EngineContext, ReadTarget};
use crate::quorum::io::StoreResult;
use crate::quorum::message::RecordPage;
use crate::quorum::system_keys::{held_record, held_records, key_of_held_record};
use crate::store::{ColumnFamily, StoreRequest};
use bytes::Bytes;

/// Like [`fetch::read_call`], for held records. Pass the keys to [`held_page_of`].
pub(crate) fn read_held_call(
    cx: &EngineContext<'_>,
    target: &ReadTarget,
) -> (Vec<Bytes>, StoreRequest) {
    let (keys, call) = fetch::read_call(cx, target);
    let keys: Vec<Bytes> = keys.iter().map(|key| held_record(cx.id, key)).collect();
    let call = match call {
        StoreRequest::Scan(_, span, bytes_max) => {
            StoreRequest::Scan(ColumnFamily::System, held_records(cx.id, &span), bytes_max)
        }
        _ => StoreRequest::Read(ColumnFamily::System, keys.clone().into()),
    };
    (keys, call)
}

/// Converts the reply to a [`read_held_call`] into a page of encoded held entries.
pub(crate) fn held_entries_of(keys: &[Bytes], reply: StoreResult) -> Option<RecordPage> {
    let (entries, until) = stored_page_of(keys, reply)?;
    let entries = entries.into_iter().map(|(key, entry)| (key_of_held_record(&key), entry));
    Some((entries.collect(), until.as_ref().map(key_of_held_record)))
}

/// Converts the reply to a [`read_held_call`] into a page of records.
pub(crate) fn held_page_of(keys: &[Bytes], reply: StoreResult) -> Option<RecordPage> {
    let (entries, until) = held_entries_of(keys, reply)?;
    let record = |(key, entry): (Bytes, Bytes)| {
        (entry.len() > HEADER_BYTES).then(|| (key, entry.slice(HEADER_BYTES..)))
    };
    Some((entries.into_iter().map(record).collect::<Option<_>>()?, until))
}
