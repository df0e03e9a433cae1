//! Gives each stream new shards after a split. Until then, a write whose item and shard are in
//! different tablets is a slower transaction across both.

use super::listing::Work;
use super::pacing::Round;
use crate::base::error::Result;
use crate::model::layout::catalog;
use crate::model::schema::Definition;
use crate::store::Store;
use std::sync::Arc;

pub(super) async fn run(store: &Store, work: Arc<Work>) -> Result<Round> {
    let (records, mut result) = (&store.records, Ok(Round::default()));
    let split = |mut definition: Option<Definition>| {
        if let Some(Definition { schema, .. }) = &mut definition {
            schema.stream = schema.stream.map(|it| it.covering(schema.buckets, records.tablets()));
        }
        Ok(definition)
    };
    for (name, buckets, stream) in &work.streaming {
        if stream.covering(*buckets, records.tablets()) != *stream
            && records.host.maintains(records.keyspace, catalog::epoch().token())
        {
            result = store.catalog.change(name, &split).await.and(result);
        }
    }
    result
}
