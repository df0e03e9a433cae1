//! Reads streams. Table names must be valid.

use super::context::Session;
use crate::base::codec::decode;
use crate::base::error::Result;
use crate::model::layout::{catalog, record_span};
use crate::model::records::StreamRecord;
use crate::model::schema::StreamDefinition;
use crate::model::shards::Shard;
use crate::store::cursor::Cursor;
use crate::store::records::Consistency;

const PAGE_BYTES_MAX: usize = 1 << 20;

pub(crate) async fn describe(
    session: &Session<'_>,
    table: &str,
    created_ms: u64,
) -> Result<Option<StreamDefinition>> {
    let Ok(store) = session.store() else { return Ok(None) };
    let (_, record) = store.catalog.get(catalog::stream(table, created_ms)).await?;
    record.map(|it| decode(&it.value)).transpose()
}

/// Returns up to `count` streams of one table or of all, by table name and creation time.
pub(crate) async fn list(
    session: &Session<'_>,
    table: Option<&str>,
    after: Option<(&str, u64)>,
    count: usize,
) -> Result<Vec<StreamDefinition>> {
    let (Ok(store), mut span) = (session.store(), catalog::streams(table)) else {
        return Ok(Vec::new());
    };
    if let Some((table, created_ms)) = after {
        span.start = span.after(catalog::stream(table, created_ms).stored()).start.max(span.start);
    }
    let cursor = Cursor::new(&store.records, [span], (count, PAGE_BYTES_MAX), Consistency::Strong);
    cursor.collect(count, decode).await
}

/// Returns the sequence number of a shard's last record, even if that has expired, or 0. Read it
/// after finding the shard closed to know where it ends.
pub(crate) async fn last_sequence(
    session: &Session<'_>,
    stream: &StreamDefinition,
    shard: Shard,
) -> Result<u64> {
    let key = stream.buckets.shard_key(stream.stream, shard);
    let [record] = session.store()?.records.get([key], Consistency::Strong).await?;
    record.map_or(Ok(0), |it| decode(&it.value))
}

/// Returns up to `count` records from the sequence number `first`, and about 1 MiB. It omits only
/// those that have expired, up to any [`last_sequence`] that was read before.
pub(crate) async fn read(
    session: &Session<'_>,
    (stream, shard): (&StreamDefinition, Shard),
    first: u64,
    count: usize,
) -> Result<Vec<StreamRecord>> {
    let key = stream.buckets.shard_key(stream.stream, shard);
    let span = record_span(&key, first);
    let limits = (count, PAGE_BYTES_MAX / 4);
    let mut cursor = Cursor::new(&session.store()?.records, [span], limits, Consistency::Strong);
    let (mut records, mut bytes) = (Vec::new(), 0);
    while records.len() < count
        && bytes < PAGE_BYTES_MAX
        && let Some(fetched) = cursor.fetch().await?
    {
        let start = bytes;
        for (_, value) in fetched.iter().take(count - records.len()) {
            bytes += value.len();
            if bytes <= PAGE_BYTES_MAX || records.is_empty() {
                records.push(decode(value)?);
            }
        }
        session.charge(bytes - start)?;
    }
    Ok(records)
}
