//! GetItem, and the projection of stored items.

use super::capacity::Capacity;
use super::keys;
use crate::api::output::Output;
use crate::base::constraints::{Constraints, table_name};
use crate::base::error::Result;
use crate::base::input::{Json, Object};
use crate::expression::{Expressions, MemoryBudget, Projection, Selector, Usage};
use crate::session::{Session, items};
use crate::value::{Item, StoredItem};
use std::collections::BTreeSet;

/// The key and the projection of a read, alone or in a transaction.
pub(super) struct GetRequest {
    pub(super) key: Item,
    pub(super) projection: Option<Projection>,
}

impl GetRequest {
    pub(super) fn parse(input: &Object<'_>, budget: &mut MemoryBudget<'_>) -> Result<GetRequest> {
        Usage::Get.check_combination(input)?;
        let key = Item::parse(input.get("Key").unwrap_or(Json("{}")))?;
        Ok(GetRequest {
            key,
            projection: Expressions::parse(input, Usage::Get, budget)?.projection,
        })
    }
}

pub(crate) async fn get_item(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let is_consistent = input.boolean("ConsistentRead")?.unwrap_or(false);
    let (name, mut constraints) = (table_name(input)?, Constraints::default());
    let mut capacity = Capacity::parse(input, &mut constraints)?;
    constraints.required("key", input.get("Key"));
    constraints.finish()?;
    let GetRequest { key, projection } = GetRequest::parse(input, &mut session.new_budget())?;

    let table = session.table(&name).await?;
    let key = keys::of_key(&table, &key)?;
    keys::check_projection(&table.schema, projection.as_ref())?;
    let item = items::get(session, &key, is_consistent).await?;

    let mut output = Output::with_capacity(json_bytes(&item));
    if item.is_some() {
        write_items(output.name("Item"), item.as_slice(), projection.as_ref())?;
    }
    capacity.add_get(&table, item.as_ref(), is_consistent);
    capacity.write_one(&mut output);
    Ok(output.finish())
}

/// Returns the most bytes that [`write_items`] writes.
pub(in crate::api) fn json_bytes<'a>(items: impl IntoIterator<Item = &'a StoredItem>) -> usize {
    items.into_iter().map(|it| it.json().len() + 1).sum()
}

/// Writes each item as a value. Only projected attributes are parsed.
pub(in crate::api) fn write_items(
    output: &mut Output,
    items: &[StoredItem],
    projection: Option<&impl Selector>,
) -> Result<()> {
    let names = BTreeSet::from_iter(projection.map(Selector::attributes).unwrap_or_default());
    for item in items {
        match projection {
            Some(it) => output.item(&it.apply(&item.decode_only(|name| names.contains(name))?)),
            None => output.raw(item.json()),
        }
    }
    Ok(())
}
