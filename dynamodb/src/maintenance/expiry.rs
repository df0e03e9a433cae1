//! Deletes the items whose TTL has passed. They stay readable until then, as in DynamoDB.

use super::listing::Work;
use super::pacing::{Round, for_each};
use super::rewrite;
use crate::base::error::Result;
use crate::model::entries::due_seconds;
use crate::model::layout::Slot;
use crate::program::action::Action;
use crate::store::Store;
use crate::store::cursor::Cursor;
use crate::store::records::{Consistency, page_limits};
use crate::store::writes::{ItemKey, await_indexes};
use crate::value::StoredItem;
use std::collections::BTreeSet;
use std::sync::Arc;
use treering_replication::storage::Span;

/// The items of one transaction. Their sizes are unknown, and may be 400 KB each.
const BATCH_COUNT_MAX: usize = 16;

pub(super) async fn run(store: &Store, work: Arc<Work>) -> Result<Round> {
    let (host, keyspace) = (&store.records.host, store.records.keyspace);
    let (mut round, mut result) = (Round::default(), Ok(()));
    for (name, buckets, ttl) in &work.expiring {
        let due = due_seconds(host.now_ms());
        let [start, end] = [due.start, due.end].map(|seconds| buckets.expiry_prefix(*ttl, seconds));
        let is_own = |slot: &Slot| host.maintains(keyspace, slot.token());
        let spans = Vec::from_iter(buckets.slots().filter(is_own).map(|it| it.span(&start, &end)));
        round.search_count += spans.len() as u32;
        result =
            for_each(spans, |span| expire(store, (name, buckets.table_id), span)).await.and(result);
    }
    result.map(|()| round)
}

/// Deletes the items in a span of the TTL index.
async fn expire(store: &Store, (name, id): (&str, u64), span: Span) -> Result<()> {
    // A replica is cheap to ask, but may be far behind.
    if let (entries, None) =
        store.records.scan(&span, page_limits(1, 1), Consistency::Replica).await?
        && entries.is_empty()
    {
        return Ok(());
    }
    let mut cursor =
        Cursor::new(&store.records, [span], (BATCH_COUNT_MAX, 128 << 10), Consistency::Strong);
    while let Some(entries) = cursor.fetch().await?
        && let Some(table) = store.catalog.find(name, id, 0).await?
    {
        let mut keys = BTreeSet::new();
        for (_, value) in entries {
            keys.insert(ItemKey::new(&table, &StoredItem::from_stored(value)?.decode()?)?.stored);
        }
        let actions = keys.into_iter().map(|key| (key, Action::Expire)).collect();
        let outdated = rewrite::apply(store, &table, actions).await?;
        await_indexes(&store.shipper, outdated).await;
    }
    Ok(())
}
