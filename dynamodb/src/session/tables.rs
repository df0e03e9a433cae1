//! Reads and changes table definitions. Names must be valid, and no cache is involved.

use super::context::Session;
use crate::base::error::Result;
use crate::base::host::Right;
use crate::model::key::KeySchema;
use crate::model::layout::{HASH_COUNT, hash_in};
use crate::model::schema::{Buckets, Definition, PartId, Schema, Stream};
use crate::store::activity::Size;
use crate::store::catalog::decode_definition;
use crate::store::cursor::Cursor;
use crate::store::records::{Consistency, Records};
use crate::value::StoredItem;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long sizes are reused. A table counts as empty for as long after its creation.
const SIZES_AGE_MS_MAX: u64 = 5000;
const SIZES_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of a larger table or index is extrapolated.
const SAMPLE_BYTES_MAX: usize = 4 << 20;

pub(crate) async fn describe(session: &Session<'_>, name: &str) -> Result<Option<Definition>> {
    let Ok(store) = session.store() else { return Ok(None) };
    Ok(store.catalog.read(name).await?.map(|it| it.definition))
}

/// Returns up to `count` names that follow `after`, which may be empty.
pub(crate) async fn list(session: &Session<'_>, after: &str, count: usize) -> Result<Vec<String>> {
    let Ok(store) = session.store() else { return Ok(Vec::new()) };
    // This fails during a restore.
    store.catalog.epoch().await?;
    store.catalog.list(after, count).collect(count, |it| Ok(decode_definition(it)?.name)).await
}

/// Returns the definition for a new table, which [`change`] must still store. Creates the keyspace
/// if necessary. `bucket_count` must be a power of 2 within the limit.
pub(crate) async fn prepare(
    session: &Session<'_>,
    name: &str,
    key: KeySchema,
    bucket_count: u32,
) -> Result<Definition> {
    session.require(Right::Admin)?;
    session.open_store(true).await?;
    let buckets = Buckets { table_id: session.stores.host.random(), count: bucket_count };
    Ok(Definition {
        name: name.to_owned(),
        created_ms: session.now_ms(),
        schema: Schema::new(buckets, key),
        backfills: BTreeMap::new(),
        settings: serde_json::Value::Null,
        restore: None,
    })
}

/// Gives `schema` a new stream.
pub(crate) fn enable_stream(
    session: &Session<'_>,
    schema: &mut Schema,
    [has_old_images, has_new_images]: [bool; 2],
) -> Result<()> {
    let tablets = session.store()?.records.tablets();
    let (id, created_ms) = (schema.next_id(), session.now_ms());
    let stream = Stream { id, created_ms, shard_count: 0, has_old_images, has_new_images };
    schema.stream = Some(stream.covering(schema.buckets, tablets));
    Ok(())
}

/// Replaces a definition atomically with the result of `change`, which may run several times.
/// `None` is an absent table. Returns the old and the new definition.
///
/// The new schema is in effect on every node on return. Indexes and a TTL that were added to an
/// existing table are built in the background, and whatever was removed is deleted there.
pub(crate) async fn change(
    session: &Session<'_>,
    name: &str,
    change: &(dyn Fn(Option<Definition>) -> Result<Option<Definition>> + Sync),
) -> Result<[Option<Definition>; 2]> {
    session.require(Right::Admin)?;
    match session.store() {
        Ok(store) => store.catalog.change(name, change).await,
        Err(error) => change(None).and(Err(error)),
    }
}

/// Returns recent estimates for the items and the indexes. A part has none if it is new.
pub(crate) async fn sizes(session: &Session<'_>, table: &Definition) -> BTreeMap<PartId, Size> {
    let (Ok(store), schema) = (session.store(), &table.schema) else { return BTreeMap::new() };
    let (activity, now_ms) =
        (store.catalog.activities.of(schema.buckets.table_id), session.now_ms());
    let mut parts = Vec::new();
    {
        let (_, estimated_ms) = &mut *activity.sizes.lock();
        if now_ms.abs_diff(table.created_ms.max(*estimated_ms)) > SIZES_AGE_MS_MAX {
            *estimated_ms = now_ms;
            parts.extend([PartId::ITEMS].into_iter().chain(schema.indexes.iter().map(|it| it.id)));
        }
    }
    let estimating = async {
        for part in parts {
            let size = estimate(&store.records, schema.buckets, part).await?;
            activity.sizes.lock().0.insert(part, size);
        }
        Result::<()>::Ok(())
    };
    // The earlier estimates remain while a tablet is unavailable.
    let _ = tokio::time::timeout(SIZES_TIMEOUT, estimating).await;
    activity.sizes.lock().0.clone()
}

async fn estimate(records: &Records, buckets: Buckets, part: PartId) -> Result<Size> {
    let spans = buckets.scan_spans(part, 0..HASH_COUNT);
    let mut cursor = Cursor::new(records, spans, (usize::MAX, 256 << 10), Consistency::Replica);
    let (mut size, mut sampled_bytes) = (Size::default(), 0);
    while let Some(fetched) = cursor.fetch().await? {
        for (key, value) in fetched {
            sampled_bytes += key.stored().len() + value.len();
            size.item_count += 1;
            size.bytes += StoredItem::from_stored(value)?.size() as u64;
            if let Some(hash) = hash_in(&key).filter(|_| sampled_bytes > SAMPLE_BYTES_MAX) {
                let scale = |part: u64| part * HASH_COUNT / (u64::from(hash) + 1);
                return Ok(Size { item_count: scale(size.item_count), bytes: scale(size.bytes) });
            }
        }
    }
    Ok(size)
}
