//! Adds the existing items of a table to a new index.
//!
//! Writes maintain the index from the moment of its creation. The backfill only names items, and
//! the leader derives their entries, so it cannot overwrite a newer one.

use super::listing::Work;
use super::pacing::Round;
use super::rewrite;
use crate::base::error::Result;
use crate::model::layout::{DATA, catalog};
use crate::model::schema::{Backfill, Definition, PartId};
use crate::program::action::Action;
use crate::store::Store;
use crate::store::catalog::Table;
use crate::store::records::{Consistency, page_limits};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use treering_replication::storage::Span;

/// After this time, the progress is stored and other tables get their turn.
const TURN: Duration = Duration::from_secs(5);
/// The buckets that are read at once.
const CONCURRENCY: usize = 4;

pub(super) async fn run(store: &Store, work: Arc<Work>) -> Result<Round> {
    let (mut round, mut result) = (Round::default(), Ok(()));
    for name in &work.backfilling {
        if store.records.host.maintains(store.records.keyspace, catalog::epoch().token()) {
            result = advance(store, name).await.map(|it| round.has_backlog |= it).and(result);
        }
    }
    result.map(|()| round)
}

/// Continues the first backfill of a table. Returns false if it has none.
async fn advance(store: &Store, name: &str) -> Result<bool> {
    let Some(current) = store.catalog.read(name).await? else { return Ok(false) };
    let (buckets, start) = (current.definition.schema.buckets, Instant::now());
    let Some((&index, stored)) = current.definition.backfills.first_key_value() else {
        return Ok(false);
    };
    let Some(table) = store.catalog.find(name, buckets.table_id, current.epoch).await? else {
        return Ok(false);
    };
    let (mut rest, mut result) = (stored.clone(), Ok(true));
    let is_complete = |it: &Backfill| it.spans.is_empty() && it.next_bucket >= buckets.count;
    while !is_complete(&rest) && start.elapsed() < TURN && result.is_ok() {
        while rest.spans.len() < CONCURRENCY && rest.next_bucket < buckets.count {
            let prefix = buckets.prefix(DATA, Some(PartId::ITEMS));
            rest.spans.push(buckets.slot(rest.next_bucket).prefix(&prefix));
            rest.next_bucket += 1;
        }
        let pages =
            Vec::from_iter(rest.spans.iter().map(|span| fill_page(store, &table, index, span)));
        let pages = join_all(pages).await;
        for (span, page) in std::mem::take(&mut rest.spans).into_iter().zip(pages) {
            rest.spans.extend(page.unwrap_or_else(|error| {
                result = Err(error);
                Some(span)
            }));
        }
    }
    let record = |mut definition: Option<Definition>| {
        let is_same = |it: &&mut Definition| {
            it.schema.buckets == buckets && it.backfills.get(&index) == Some(stored)
        };
        if let Some(Definition { backfills, .. }) = definition.as_mut().filter(is_same) {
            backfills.insert(index, rest.clone());
            backfills.retain(|_, it| !is_complete(it));
        }
        Ok(definition)
    };
    store.catalog.change(name, &record).await.and(result)
}

/// Indexes the first items of `span`, and returns the rest of it.
async fn fill_page(
    store: &Store,
    table: &Table,
    index: PartId,
    span: &Span,
) -> Result<Option<Span>> {
    let limits = page_limits(128, 256 << 10);
    let (items, rest) = store.records.scan(span, limits, Consistency::Strong).await?;
    if !items.is_empty() {
        let table = store.catalog.refresh(table, table.epoch).await?;
        let Some(table) = table.filter(|it| it.schema.has_index(index)) else { return Ok(None) };
        let actions = items.into_iter().map(|(key, _)| (key, Action::Backfill(index))).collect();
        let outdated = rewrite::apply(store, &table, actions).await?;
        store.shipper.ship(outdated).await?;
    }
    Ok(rest)
}
