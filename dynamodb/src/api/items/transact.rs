//! TransactGetItems and TransactWriteItems. A key with wrong names or types cancels the
//! transaction. Any other invalid parameter is an error of the whole request.

use super::capacity::Capacity;
use super::collections::Collections;
use super::get::{GetRequest, json_bytes};
use super::keys;
use super::transaction::{self, PART_COUNT_MAX, WriteTransaction, parse_token};
use super::write::{WriteKind, WriteRequest, growth_bytes};
use crate::api::output::Output;
use crate::base::constraints::Constraints;
use crate::base::error::{Error, Result};
use crate::base::input::{Json, Object};
use crate::expression::{MemoryBudget, Projection, Selector};
use crate::session::Session;
use crate::value::StoredItem;
use std::borrow::Cow;

/// Each kind of write, with its parameter and its name in messages.
const WRITE_KINDS: [(WriteKind, &str, &str); 4] = [
    (WriteKind::Check, "ConditionCheck", "conditionCheck"),
    (WriteKind::Put, "Put", "put"),
    (WriteKind::Delete, "Delete", "delete"),
    (WriteKind::Update, "Update", "update"),
];

fn parse_parts<'a>(input: &Object<'a>, mut constraints: Constraints) -> Result<Vec<Json<'a>>> {
    let parts = constraints.required("transactItems", input.list("TransactItems")?);
    if let Some(parts) = &parts {
        let shown = if parts.is_empty() { "[]" } else { "[...]" };
        constraints.length("transactItems", shown, parts.len(), 1..=PART_COUNT_MAX);
    }
    constraints.finish().map(|()| parts.unwrap_or_default())
}

fn parse_table<'a>(
    input: &Object<'a>,
    prefix: &str,
    mut constraints: Constraints,
    capacity: &mut Capacity,
) -> Result<Cow<'a, str>> {
    let given = input.string("TableName")?;
    capacity.echo(given.as_deref().unwrap_or_default());
    let name = constraints.table_name(format_args!("{prefix}tableName"), given);
    constraints.finish().map(|()| name)
}

fn parse_get<'a>(
    part: Json<'a>,
    number: usize,
    capacity: &mut Capacity,
    budget: &mut MemoryBudget<'_>,
) -> Result<(Cow<'a, str>, GetRequest)> {
    let (path, mut constraints) =
        (format!("transactItems.{number}.member.get"), Constraints::default());
    let input = constraints.required(&path, part.object()?.object("Get")?).unwrap_or_default();
    constraints.finish()?;
    let (prefix, mut constraints) = (path + ".", Constraints::default());
    constraints.required(format_args!("{prefix}key"), input.get("Key"));
    Ok((parse_table(&input, &prefix, constraints, capacity)?, GetRequest::parse(&input, budget)?))
}

fn parse_write<'a>(
    part: Json<'a>,
    number: usize,
    capacity: &mut Capacity,
    budget: &mut MemoryBudget<'_>,
) -> Result<(Cow<'a, str>, WriteRequest)> {
    let part = part.object()?;
    let mut present =
        WRITE_KINDS.iter().filter_map(|&(kind, name, path)| Some((kind, part.get(name)?, path)));
    let (Some((kind, json, path)), None) = (present.next(), present.next()) else {
        return Err(Error::validation(
            "TransactItems can only contain one of Check, Put, Update or Delete",
        ));
    };
    let (input, mut constraints) = (json.object()?, Constraints::default());
    let prefix = format!("transactItems.{number}.member.{path}.");
    kind.constrain(&input, &prefix, &mut constraints)?;
    let expression = match kind {
        WriteKind::Check => Some(("ConditionExpression", "conditionExpression")),
        WriteKind::Update => Some(("UpdateExpression", "updateExpression")),
        WriteKind::Put | WriteKind::Delete => None,
    };
    if let Some((name, path)) = expression {
        constraints.required(format_args!("{prefix}{path}"), input.get(name));
    }
    Ok((
        parse_table(&input, &prefix, constraints, capacity)?,
        WriteRequest::parse(&input, kind, budget)?,
    ))
}

pub(crate) async fn transact_get_items(
    session: &Session<'_>,
    input: &Object<'_>,
) -> Result<Vec<u8>> {
    let mut constraints = Constraints::default();
    let mut capacity = Capacity::parse(input, &mut constraints)?;
    let (mut parts, mut projections) = (Vec::new(), Vec::new());
    let mut budget = session.new_budget();
    for (part, number) in parse_parts(input, constraints)?.into_iter().zip(1..) {
        let (name, GetRequest { key, projection }) =
            parse_get(part, number, &mut capacity, &mut budget)?;
        let table = session.table(&name).await?;
        match keys::of_key(&table, &key) {
            Err(error) if keys::is_key(&table.schema.key, &key) => return Err(error),
            part => parts.push(part),
        }
        keys::check_projection(&table.schema, projection.as_ref())?;
        projections.push(projection);
    }
    let found = transaction::read(session, parts, &mut capacity).await?;

    let mut output = Output::with_capacity(json_bytes(found.iter().flatten()) + 10 * found.len());
    output.name("Responses").list(|output| {
        found.into_iter().zip(projections).try_for_each(|(item, projection)| {
            output.object(|output| write_response(output, item, projection))
        })
    })?;
    capacity.write_list(&mut output);
    Ok(output.finish())
}

/// Unlike GetItem, this omits an item that has none of the projected attributes.
fn write_response(
    output: &mut Output,
    item: Option<StoredItem>,
    projection: Option<Projection>,
) -> Result<()> {
    match (item, projection) {
        (None, _) => {}
        (Some(item), None) => output.name("Item").raw(item.json()),
        (Some(item), Some(projection)) => {
            let projected = projection.apply(&item.decode()?);
            if !projected.is_empty() {
                output.name("Item").item(&projected);
            }
        }
    }
    Ok(())
}

pub(crate) async fn transact_write_items(
    session: &Session<'_>,
    input: &Object<'_>,
) -> Result<Vec<u8>> {
    let mut constraints = Constraints::default();
    let mut capacity = Capacity::parse(input, &mut constraints)?;
    let mut collections = Collections::parse(input, &mut constraints)?;
    let token = parse_token(input, &mut constraints)?;
    let mut transaction = WriteTransaction::default();
    let mut budget = session.new_budget();
    for (part, number) in parse_parts(input, constraints)?.into_iter().zip(1..) {
        let (name, request) = parse_write(part, number, &mut capacity, &mut budget)?;
        let table = session.table(&name).await?;
        let has_key_types = request.has_key_types(&table.schema);
        match request.bind(&table, &capacity, &mut collections) {
            Err(error) if has_key_types => return Err(error),
            write => {
                session.charge(write.as_ref().map_or(0, |it| growth_bytes(it, part)))?;
                transaction.push(write)?;
            }
        }
    }
    transaction.commit(session, token, &mut capacity, &|_, error| error).await?;

    let mut output = Output::new();
    capacity.write_list(&mut output);
    collections.write_map(&mut output);
    Ok(output.finish())
}
