//! Deletes the records of deleted tables, indexes and streams.

use super::listing::Work;
use super::pacing::{Round, for_each};
use crate::base::codec::decode;
use crate::base::error::Result;
use crate::model::layout::catalog;
use crate::model::records::Garbage;
use crate::store::Store;
use crate::store::cursor::Cursor;
use crate::store::records::{Consistency, Records};
use std::sync::Arc;
use treering_replication::request::Step;
use treering_replication::storage::{Key, Span};
use treering_replication::version::OperationId;

const LIMITS: (usize, usize) = (256, 256 << 10);

pub(super) async fn run(Store { records, .. }: &Store, work: Arc<Work>) -> Result<Round> {
    let [start, end] = [0, records.host.now_ms()].map(|due_ms| catalog::garbage(due_ms, &[]));
    if work.epoch == 0 || !records.host.maintains(records.keyspace, start.token()) {
        return Ok(Round::default());
    }
    let due = Span { start: start.into(), end: Some(end.into()) };
    let mut due = Cursor::new(records, [due], LIMITS, Consistency::Strong);
    let mut result = Ok(Round::default());
    while let Some(fetched) = due.fetch().await? {
        for (key, value) in fetched {
            result = collect(records, key, &value).await.and(result);
        }
    }
    result
}

async fn collect(records: &Records, key: Key, garbage: &[u8]) -> Result<()> {
    let Garbage { buckets, prefix } = decode(garbage)?;
    for_each(buckets.slots().collect(), |slot| purge(records, slot.prefix(&prefix))).await?;
    delete(records, vec![key]).await
}

async fn purge(records: &Records, span: Span) -> Result<()> {
    let mut cursor = Cursor::new(records, [span], LIMITS, Consistency::Strong);
    while let Some(fetched) = cursor.fetch().await? {
        delete(records, fetched.into_iter().map(|(key, _)| key).collect()).await?;
    }
    Ok(())
}

async fn delete(records: &Records, keys: Vec<Key>) -> Result<()> {
    let steps = keys.into_iter().map(Step::Delete).collect();
    records.transact(OperationId::NONE, steps).await?.committed().map(drop)
}
