//! Checks a SELECT against its table, and reads one page of it.

use super::next_token::{self, Position};
use crate::api::items::capacity::Capacity;
use crate::api::items::get::write_items;
use crate::api::items::keys;
use crate::api::items::page::{Page, Plan};
use crate::api::items::selection::unprojected;
use crate::api::output::Output;
use crate::base::error::{Error, Result};
use crate::expression::{Condition, Selector, Work};
use crate::model::key::KeyAttribute;
use crate::model::schema::{Index, Schema};
use crate::partiql::{Access, Columns, ReadPlan, Select, check_key_type};
use crate::session::reader::{Reader, Source};
use crate::session::{ItemKey, Session, Table, items};
use crate::value::{StoredItem, Value};
use std::sync::Arc;

/// Checks a key value, with the messages for a statement outside a transaction.
pub(super) fn check_key_value(attribute: (&KeyAttribute, usize), value: &Value) -> Result<()> {
    check_key_type(attribute.0, value)?;
    keys::check_value(attribute, value)
}

/// The messages differ from those of Query and Scan.
fn find_index<'a>(schema: &'a Schema, name: &str, is_consistent: bool) -> Result<&'a Index> {
    match schema.index(name) {
        None => Err(Error::validation("The table does not have the specified index")),
        Some(index) if index.is_global && is_consistent => Err(Error::validation(
            "Strongly consistent read is not supported on Global Secondary Indexes",
        )),
        Some(index) => Ok(index),
    }
}

/// Returns whether the columns need attributes that `index` lacks. Only a local index allows that.
fn needs_items(schema: &Schema, index: &Index, select: &Select, access: &Access) -> Result<bool> {
    let name = &index.name;
    let missing = unprojected(schema, index, select.columns.as_ref().map(Columns::attributes));
    if let Some(missing) = missing.as_ref().filter(|_| index.is_global) {
        return Err(Error::invalid_parameter(format!(
            "Global secondary index {name} does not project {missing}"
        )));
    }
    match unprojected(schema, index, select.condition.as_ref().map(Condition::attributes)) {
        Some(filtered) if !matches!(access, Access::Scan) => {
            Err(Error::invalid_parameter(format!(
                "Secondary index {name} does not project one or more filter attributes: {filtered}"
            )))
        }
        _ => Ok(missing.is_some()),
    }
}

/// A SELECT that has been checked against its table.
pub(super) struct Read<'a> {
    plan: Plan<'a>,
    access: Access,
}

impl<'a> Read<'a> {
    pub(super) fn new(
        table: &'a Arc<Table>,
        select: &'a Select,
        limit: usize,
        is_consistent: bool,
    ) -> Result<Read<'a>> {
        let schema = &table.schema;
        let index =
            select.index.as_ref().map(|it| find_index(schema, it, is_consistent)).transpose()?;
        let key = index.map_or(&schema.key, |it| &it.key);
        let ReadPlan { access, filter } = ReadPlan::new(select, key, check_key_value)?;
        keys::check_paths(schema, &filter.map(Condition::paths).unwrap_or_default())?;
        let fetches_items =
            index.map_or(Ok(false), |it| needs_items(schema, it, select, &access))?;
        Ok(Read {
            plan: Plan { table, index, filter, limit, is_consistent, fetches_items },
            access,
        })
    }

    /// Returns the items of the page that follows `start`, and its end if it is full.
    pub(super) async fn page(
        &self,
        session: &Session<'_>,
        start: Option<Position>,
        capacity: &mut Capacity,
    ) -> Result<(Vec<StoredItem>, Option<Position>)> {
        let (plan, mut page) = (&self.plan, Page::default());
        let mut range = start.as_ref().map_or(0, |it| it.range);
        let mut start_after = start.as_ref().map(|it| &it.last_key);
        match &self.access {
            Access::Get(_) if start.is_some() => return Err(next_token::invalid()),
            Access::Get(key) => {
                let key = ItemKey::new(plan.table, key)?;
                let item = items::get(session, &key, plan.is_consistent).await?;
                capacity.add_get(plan.table, item.as_ref(), plan.is_consistent);
                match (plan.filter, &item) {
                    (Some(filter), Some(item))
                        if !filter.holds(&item.decode()?, &mut Work::default())? => {}
                    _ => page.items.extend(item),
                }
            }
            Access::Query { ranges, is_forward } => {
                // Without a read, nothing else would notice that the table has changed.
                if range >= ranges.len() && session.has_stale_tables().await? {
                    return Err(Error::stale_schema());
                }
                while let Some((leading, keys)) = ranges.get(range) {
                    let limit = plan.limit - page.scanned_count;
                    let source = Source { limit, ..plan.source(start_after.take()) };
                    let reader = Reader::query(session, source, (leading, keys), *is_forward)?;
                    plan.fill(session, reader, &mut page, capacity).await?;
                    if page.last_key.is_some() {
                        break;
                    }
                    range += 1;
                }
            }
            Access::Scan => {
                let reader = Reader::scan(session, plan.source(start_after), (0, 1))?;
                plan.fill(session, reader, &mut page, capacity).await?;
            }
        }
        Ok((page.items, page.last_key.map(|last_key| Position { range, last_key })))
    }
}

/// Returns the item of a SELECT in a batch or a transaction, which may only name a primary key.
pub(super) fn item_key(table: &Arc<Table>, plan: ReadPlan<'_>, operation: &str) -> Result<ItemKey> {
    match plan {
        ReadPlan { access: Access::Get(key), filter: None } => ItemKey::new(table, &key),
        _ => Err(Error::validation(format!(
            "Select statements within {operation} must specify the primary key in the where clause."
        ))),
    }
}

/// Writes the member `Item`, if there is one.
pub(super) fn write_item(
    output: &mut Output,
    item: Option<StoredItem>,
    columns: Option<&Columns>,
) -> Result<()> {
    item.map_or(Ok(()), |item| write_items(output.name("Item"), &[item], columns))
}
