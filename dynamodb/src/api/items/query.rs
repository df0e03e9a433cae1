//! Query.

use super::keys;
use super::page::{Page, Plan};
use super::selection::{Selection, unprojected};
use crate::base::constraints::{Constraints, table_name};
use crate::base::error::{Error, Result};
use crate::base::input::Object;
use crate::expression::{KeyCondition, KeyTest, Usage};
use crate::model::key::{KeyAttribute, KeyRange, KeySchema};
use crate::session::Session;
use crate::session::reader::Reader;
use crate::value::Value;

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

/// Rejects a condition on a range attribute that follows one without a condition.
fn check_no_gap(conditions: &[KeyCondition], key: &KeySchema) -> Result<()> {
    let is_tested = |name: &&String| conditions.iter().any(|it| it.name == **name);
    let mut names = key.range().iter().map(|it| &it.name).skip_while(is_tested);
    let Some((skipped, later)) = names.next().zip(names.find(is_tested)) else { return Ok(()) };
    Err(Error::validation(format!(
        "RANGE key attributes {skipped} must have equality conditions specified in the query \
         because a condition is present on key attribute {later}"
    )))
}

/// Returns the values of the leading attributes of `key`, and the range of the next one.
fn resolve(conditions: &[KeyCondition], key: &KeySchema) -> Result<(Vec<Value>, KeyRange)> {
    let unsupported = || Error::validation("Query key condition not supported");
    if conditions.len() > key.attributes().count() {
        return Err(unsupported());
    }
    check_no_gap(conditions, key)?;
    let (mut leading, mut range) = (Vec::new(), KeyRange::ALL);
    for (attribute, bytes_max) in key.attributes().take(conditions.len().max(key.hash().len())) {
        let needs_equality =
            leading.len() < key.hash().len() || leading.len() + 1 < conditions.len();
        match find_test(conditions, attribute, bytes_max)?.clone() {
            KeyTest::Equal(value) => leading.push(value),
            _ if needs_equality => return Err(unsupported()),
            KeyTest::Range(low, high) => range = KeyRange::Between(low, high),
            KeyTest::Prefix(prefix) => range = KeyRange::Prefix(prefix),
        }
    }
    Ok((leading, range))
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
    let (leading, range) = resolve(&selection.expressions.key_conditions, key)?;
    let source = plan.source(selection.start_key.as_ref());
    let reader = Reader::query(session, source, (&leading, &range), is_forward)?;
    let has_one_page = plan.index.is_none() && key.range().is_empty();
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
