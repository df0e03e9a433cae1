//! Query.

use super::keys;
use super::page::{Page, Plan};
use super::selection::{Selection, unprojected};
use crate::api::constraints::{Constraints, table_name};
use crate::base::error::{Error, Result};
use crate::base::input::Object;
use crate::expression::{KeyCondition, KeyTest, Usage};
use crate::model::key::{
    HASH_KEY_BYTES_MAX, KeyAttribute, KeyRange, KeySchema, RANGE_KEY_BYTES_MAX,
};
use crate::session::Session;
use crate::session::reader::Reader;
use crate::value::Value;
use std::ops::Bound::Included;

/// Returns the condition on a key attribute.
fn find_test<'a>(
    conditions: &'a [KeyCondition],
    attribute: &KeyAttribute,
    bytes_max: usize,
) -> Result<&'a KeyTest> {
    let name = &attribute.name;
    let missed = || Error::validation(format!("Query condition missed key schema element: {name}"));
    let test = &conditions.iter().find(|it| it.name == *name).ok_or_else(missed)?.test;
    for value in test.values() {
        if !keys::has_type(attribute, value) {
            return Err(Error::invalid_parameter(
                "Condition parameter type does not match schema type",
            ));
        }
        keys::check_value((attribute, bytes_max), value)?;
    }
    Ok(test)
}

/// Returns the hash key and the range that `conditions` select.
fn resolve<'a>(conditions: &'a [KeyCondition], key: &KeySchema) -> Result<(&'a Value, KeyRange)> {
    let unsupported = || Error::validation("Query key condition not supported");
    if conditions.len() > key.attributes().count() {
        return Err(unsupported());
    }
    let KeyTest::Equal(hash_key) = find_test(conditions, &key.hash, HASH_KEY_BYTES_MAX)? else {
        return Err(unsupported());
    };
    let Some(attribute) = key.range.as_ref().filter(|_| conditions.len() > 1) else {
        return Ok((hash_key, KeyRange::ALL));
    };
    let range = match find_test(conditions, attribute, RANGE_KEY_BYTES_MAX)?.clone() {
        KeyTest::Equal(value) => KeyRange::Between(Included(value.clone()), Included(value)),
        KeyTest::Range(low, high) => KeyRange::Between(low, high),
        KeyTest::Prefix(prefix) => KeyRange::Prefix(prefix),
    };
    Ok((hash_key, range))
}

fn check_filter(input: &Object<'_>, plan: &Plan<'_>, key: &KeySchema) -> Result<()> {
    let Some(filter) = plan.filter else { return Ok(()) };
    let (schema, names) = (&plan.table.schema, filter.attributes());
    if let Some(name) = key.attributes().map(|it| &*it.0.name).find(|it| names.contains(it)) {
        let parameter = input.get("QueryFilter").map_or("Filter Expression", |_| "QueryFilter");
        return Err(Error::validation(format!(
            "{parameter} can only contain non-primary key attributes: Primary key attribute: {name}"
        )));
    }
    keys::check_paths(schema, &filter.paths())?;
    if let Some(index) = plan.index.filter(|it| it.is_global)
        && let Some(missing) = unprojected(schema, index, Some(names))
    {
        return Err(Error::invalid_parameter(format!(
            "Secondary index {} does not project one or more filter attributes: {missing}",
            index.name
        )));
    }
    Ok(())
}

pub(crate) async fn query(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let is_forward = input.boolean("ScanIndexForward")?.unwrap_or(true);
    let (name, mut constraints) = (table_name(input)?, Constraints::default());
    if input.integer("Limit")?.is_some_and(|it| it < 1) {
        constraints.fail_unquoted("Limit", "Member must have value greater than or equal to 1");
    }
    let (selection, mut capacity) = Selection::parse(session, input, Usage::Query, constraints)?;

    let table = session.table(&name).await?;
    let plan = selection.plan(&table)?;
    let key = plan.index.map_or(&table.schema.key, |it| &it.key);
    let (hash_key, range) = resolve(&selection.expressions.key_conditions, key)?;
    let source = plan.source(selection.start_key.as_ref());
    let reader = Reader::query(session, source, (hash_key, &range), is_forward)?;
    let has_one_page = plan.index.is_none() && key.range.is_none();
    if has_one_page && selection.start_key.is_some() {
        return Err(Error::validation(
            "The provided exclusive start key is invalid: ExclusiveStartKey is not allowed in a \
             query of a table without a range key",
        ));
    }
    check_filter(input, &plan, key)?;

    let mut page = Page::default();
    plan.fill(session, reader, &mut page, &mut capacity).await?;
    if has_one_page {
        page.last_key = None;
    }
    selection.respond(&plan, &page, &capacity)
}
