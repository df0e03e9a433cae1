//! Reads the records that a node holds as a substitute.

use super::held_format::HEADER_BYTES;
use super::local_read::stored_page_of;
use crate::protocol::EngineContext;
use crate::quorum::message::RecordPage;
use crate::quorum::system_keys::{held_record, held_records, key_of_held_record};
use crate::request::ReadTarget;
use crate::storage::{ColumnFamily, StoreRequest, StoreResult};
use bytes::Bytes;

/// Returns the store call that reads the held records of `target`, and the keys to pass to
/// [`held_page_of`].
pub(crate) fn read_held_call(
    cx: &EngineContext<'_>,
    target: &ReadTarget,
) -> (Vec<Bytes>, StoreRequest) {
    match target {
        ReadTarget::Keys(keys) => {
            let keys: Vec<Bytes> =
                keys.iter().map(|key| held_record(cx.id, key.stored())).collect();
            (keys.clone(), StoreRequest::read(ColumnFamily::System, keys.into()))
        }
        ReadTarget::Span { span, .. } => {
            let mut limits = target.page_limits().expect("a span has page limits");
            // A held entry starts with a header, so the store cannot interpret it.
            (limits.reads_heads, limits.counts_values) = (false, false);
            let span = held_records(cx.id, span);
            (Vec::new(), StoreRequest::Scan(ColumnFamily::System, span, limits))
        }
    }
}

/// Converts the reply to a [`read_held_call`] into a page of encoded held entries.
pub(crate) fn held_entries_of(
    keys: &[Bytes],
    is_reverse: bool,
    reply: StoreResult,
) -> Option<RecordPage> {
    let (entries, until) = stored_page_of(keys, is_reverse, reply)?;
    let entries = entries.into_iter().map(|(key, entry)| (key_of_held_record(&key), entry));
    Some((entries.collect(), until.as_ref().map(key_of_held_record)))
}

/// Converts the reply to a [`read_held_call`] into a page of records.
pub(crate) fn held_page_of(
    keys: &[Bytes],
    is_reverse: bool,
    reply: StoreResult,
) -> Option<RecordPage> {
    let (entries, until) = held_entries_of(keys, is_reverse, reply)?;
    let record = |(key, entry): (Bytes, Bytes)| {
        (entry.len() > HEADER_BYTES).then(|| (key, entry.slice(HEADER_BYTES..)))
    };
    Some((entries.into_iter().map(record).collect::<Option<_>>()?, until))
}
