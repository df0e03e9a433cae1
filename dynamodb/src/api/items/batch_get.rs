//! BatchGetItem.

use super::batch::{request_items, settle, too_many};
use super::capacity::Capacity;
use super::get::{json_bytes, write_items};
use super::keys;
use crate::api::output::Output;
use crate::base::constraints::Constraints;
use crate::base::error::{Error, Result};
use crate::base::input::{Json, Object};
use crate::expression::{Expressions, Projection, Usage};
use crate::session::{ItemKey, Session, items};
use crate::value::{Item, StoredItem};
use futures_util::future::join_all;
use std::borrow::Cow;

const OPERATION: &str = "BatchGetItem";
const KEY_COUNT_MAX: usize = 100;
/// The reference has the example that 52 items of 300 KB fit.
const RESPONSE_BYTES_MAX: usize = 16_000_000;
/// Bounds how much is read beyond the response's limit.
const CONCURRENCY: usize = 50;
/// The parameters that are returned with unprocessed keys.
const SETTINGS: [&str; 4] =
    ["AttributesToGet", "ConsistentRead", "ExpressionAttributeNames", "ProjectionExpression"];

/// The reads of one table.
#[derive(Default)]
struct Group<'a> {
    /// The name or ARN in the request.
    given: Cow<'a, str>,
    name: Cow<'a, str>,
    input: Object<'a>,
    projection: Option<Projection>,
    is_consistent: bool,
    /// The keys that have not been processed.
    keys: Vec<Json<'a>>,
    found: Vec<StoredItem>,
}

fn parse<'a>(session: &Session<'_>, input: &Object<'a>) -> Result<(Vec<Group<'a>>, Capacity)> {
    let (mut constraints, mut groups) = (Constraints::default(), Vec::new());
    let mut capacity = Capacity::parse(input, &mut constraints)?;
    let mut key_count = 0;
    for (given, json) in request_items(input, OPERATION, KEY_COUNT_MAX)?.0 {
        let name = constraints.table_name("requestItems", Some(given.clone()));
        let mut input = json.object()?;
        let keys = constraints
            .required(format_args!("requestItems.{given}.member.keys"), input.list("Keys")?);
        let Some(keys) = keys else { continue };
        if !(1..=KEY_COUNT_MAX).contains(&keys.len()) {
            let (side, limit) =
                if keys.is_empty() { ("greater", 1) } else { ("less", KEY_COUNT_MAX) };
            constraints.fail_unquoted(
                format_args!("RequestItems.{given}.member.Keys"),
                format_args!("Member must have length {side} than or equal to {limit}"),
            );
            continue;
        }
        key_count += keys.len();
        capacity.echo(&given);
        let settings = SETTINGS.iter().filter_map(|&name| Some((name.into(), input.get(name)?)));
        input = Object(settings.collect());
        let is_consistent = input.boolean("ConsistentRead")?.unwrap_or(false);
        groups.push(Group { given, name, input, is_consistent, keys, ..Group::default() });
    }
    constraints.finish()?;
    if key_count > KEY_COUNT_MAX {
        return Err(too_many(OPERATION));
    }
    let is_used = |name| groups.iter().any(|it| it.input.get(name).is_some());
    if is_used("AttributesToGet") && is_used("ProjectionExpression") {
        return Err(Error::validation(
            "Can not use both expression and non-expression parameters in the same request: \
             Non-expression parameters: {AttributesToGet} Expression parameters: \
             {ProjectionExpression}",
        ));
    }
    let mut budget = session.new_budget();
    for group in &mut groups {
        group.projection = Expressions::parse(&group.input, Usage::Get, &mut budget)?.projection;
    }
    Ok((groups, capacity))
}

/// Returns the results of the first reads, as many as fit into the response.
async fn read(session: &Session<'_>, reads: &[(ItemKey, bool)]) -> Vec<Result<Option<StoredItem>>> {
    let (mut results, mut bytes) = (Vec::with_capacity(reads.len()), 0);
    for chunk in reads.chunks(CONCURRENCY) {
        let gets =
            chunk.iter().map(|(key, is_consistent)| items::get(session, key, *is_consistent));
        for result in join_all(gets).await {
            bytes += if let Ok(Some(item)) = &result { item.size() } else { 0 };
            if bytes > RESPONSE_BYTES_MAX {
                return results;
            }
            results.push(result);
        }
    }
    results
}

pub(crate) async fn batch_get_item(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let (mut groups, mut capacity) = parse(session, input)?;
    let mut reads = Vec::new();
    for group in &groups {
        // An invalid value takes precedence over a missing table.
        let table = session.table(&group.name).await;
        for key in &group.keys {
            let key = Item::parse(*key)?;
            if let Ok(table) = &table {
                reads.push((keys::of_key(table, &key)?, group.is_consistent));
            }
        }
        keys::check_projection(&table?.schema, group.projection.as_ref())?;
    }
    keys::check_distinct(reads.iter().map(|it| &it.0))?;

    let mut results = settle(read(session, &reads).await)?.into_iter().zip(&reads);
    for Group { keys, found, .. } in &mut groups {
        keys.retain(|_| {
            let Some((Some(item), (key, is_consistent))) = results.next() else { return true };
            capacity.add_get(&key.table, item.as_ref(), *is_consistent);
            found.extend(item);
            false
        });
    }
    respond(&groups, &capacity)
}

fn respond(groups: &[Group<'_>], capacity: &Capacity) -> Result<Vec<u8>> {
    let group_bytes = |it: &Group<'_>| it.given.len() + json_bytes(&it.found);
    let mut output = Output::with_capacity(groups.iter().map(group_bytes).sum());
    output.name("Responses").object(|output| {
        groups.iter().try_for_each(|Group { given, found, projection, .. }| {
            output.name(given).list(|output| write_items(output, found, projection.as_ref()))
        })
    })?;
    output.name("UnprocessedKeys").object(|output| {
        for group in groups.iter().filter(|it| !it.keys.is_empty()) {
            output.name(&group.given).object(|output| {
                output.name("Keys").echo_list(&group.keys);
                for (name, json) in &group.input.0 {
                    output.name(name).raw(json.0.as_bytes());
                }
            });
        }
    });
    capacity.write_list(&mut output);
    Ok(output.finish())
}
