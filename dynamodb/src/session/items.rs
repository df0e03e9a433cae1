//! Reads and writes items by key.

use super::context::Session;
use crate::base::error::{Error, Result};
use crate::base::host::Right;
use crate::model::layout::Slot;
use crate::program::action::Outcome;
use crate::program::write::ClientToken;
use crate::store::Store;
use crate::store::records::Consistency;
use crate::store::writes::{self, Executed, ItemKey, Write};
use crate::value::StoredItem;
use std::sync::atomic::Ordering;
use treering_replication::request::{Step, VersionedValue};
use treering_replication::storage::Key;
use treering_replication::version::OperationId;

pub(super) fn consistency(is_consistent: bool) -> Consistency {
    if is_consistent { Consistency::Strong } else { Consistency::Eventual }
}

fn with_fence(ItemKey { table, stored }: &ItemKey) -> [Key; 2] {
    [stored.clone(), table.schema.buckets.fence(Slot::of(stored))]
}

fn accept(
    session: &Session<'_>,
    key: &ItemKey,
    [item, fence]: [Option<VersionedValue>; 2],
) -> Result<Option<StoredItem>> {
    session.check_fence(&key.table, fence)?;
    key.table.activity.read_count.fetch_add(1, Ordering::Relaxed);
    let Some(item) = item else { return Ok(None) };
    session.charge(item.value.len())?;
    StoredItem::from_stored(item.value).map(Some)
}

pub(crate) async fn get(
    session: &Session<'_>,
    key: &ItemKey,
    is_consistent: bool,
) -> Result<Option<StoredItem>> {
    let records = &session.store()?.records;
    accept(session, key, records.get(with_fence(key), consistency(is_consistent)).await?)
}

/// Reads at least one item, all at one moment.
pub(crate) async fn get_atomically(
    session: &Session<'_>,
    keys: &[ItemKey],
) -> Result<Vec<Option<StoredItem>>> {
    let steps = keys.iter().flat_map(with_fence).map(Step::Get).collect();
    let ended = session.store()?.records.transact(OperationId::NONE, steps).await?;
    let mut values = ended.committed()?.into_iter();
    keys.iter().map(|key| accept(session, key, [(); 2].map(|()| values.next().flatten()))).collect()
}

/// Writes an item. `ordinal` distinguishes the writes of one request, so that each is applied once
/// even if the request is repeated.
pub(crate) async fn write(session: &Session<'_>, ordinal: usize, write: Write) -> Result<Outcome> {
    let outcomes = execute(session, ordinal, vec![write], None).await?;
    outcomes.and_then(|mut it| it.pop()).ok_or_else(Error::malformed_record)
}

/// Writes at least one item, and none twice, if every outcome is [`Outcome::Written`]. Returns
/// `None` if a transaction with the token has already committed.
pub(crate) async fn transact(
    session: &Session<'_>,
    writes: Vec<Write>,
    token: Option<ClientToken>,
) -> Result<Option<Vec<Outcome>>> {
    execute(session, 0, writes, token).await
}

async fn execute(
    session: &Session<'_>,
    ordinal: usize,
    writes: Vec<Write>,
    token: Option<ClientToken>,
) -> Result<Option<Vec<Outcome>>> {
    session.require(Right::Write)?;
    let Store { records, catalog, shipper, .. } = session.store()?;
    for write in &writes {
        write.key.table.activity.write_count.fetch_add(1, Ordering::Relaxed);
    }
    let Executed { outcomes, outdated } =
        writes::execute((records, catalog), session.seed(ordinal), writes, token).await?;
    // Throttling would report a committed write as one without effect.
    for item in outcomes.iter().flatten().filter_map(Outcome::returned_item) {
        session.caller.meter.force_charge(item.bytes().len());
    }
    if !outdated.is_empty() {
        writes::await_indexes(shipper, outdated).await;
    }
    Ok(outcomes)
}
