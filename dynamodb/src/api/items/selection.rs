//! The parameters and the response that Query and Scan share.

use super::capacity::Capacity;
use super::get::{json_bytes, write_items};
use super::keys;
use super::page::{Page, Plan, find_index};
use crate::api::output::Output;
use crate::base::constraints::Constraints;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::{Object, excerpt};
use crate::expression::{Condition, Expressions, Projection, Selector, Usage};
use crate::model::schema::{Index, IndexProjection, Schema};
use crate::session::{Session, Table};
use crate::value::Item;
use std::borrow::Cow;
use std::sync::Arc;

const INVALID_START: &str = "The provided starting key is invalid";

#[derive(Clone, Copy, Eq, PartialEq)]
enum Select {
    All,
    /// Whatever the table or the index holds.
    Projected,
    Specific,
    Count,
}

impl Select {
    const NAMES: [&str; 4] =
        ["SPECIFIC_ATTRIBUTES", "COUNT", "ALL_ATTRIBUTES", "ALL_PROJECTED_ATTRIBUTES"];

    /// Checks one of the names against the other parameters.
    fn resolve(name: Option<&str>, input: &Object<'_>) -> Result<Select> {
        let is_present = |name: &&str| input.get(name).is_some();
        let projection = ["ProjectionExpression", "AttributesToGet"].into_iter().find(is_present);
        match (name, projection) {
            (None | Some("SPECIFIC_ATTRIBUTES"), Some(_)) => Ok(Select::Specific),
            (Some("SPECIFIC_ATTRIBUTES"), None) => Err(Error::validation(
                "Must specify the AttributesToGet or ProjectionExpression when choosing to get \
                 SPECIFIC_ATTRIBUTES",
            )),
            (Some(name), Some(parameter)) => Err(Error::validation(format!(
                "Cannot specify the {parameter} when choosing to get {}",
                if name == "COUNT" { "only the Count" } else { name }
            ))),
            (Some("COUNT"), None) => Ok(Select::Count),
            (Some("ALL_ATTRIBUTES"), None) => Ok(Select::All),
            (Some(_), None) if !is_present(&"IndexName") => Err(Error::validation(
                "ALL_PROJECTED_ATTRIBUTES can be used only when Querying using an IndexName",
            )),
            (_, None) => Ok(Select::Projected),
        }
    }
}

/// A query or a scan that has not been checked against its table yet.
pub(super) struct Selection<'a> {
    index_name: Option<Cow<'a, str>>,
    select: Select,
    limit: usize,
    is_consistent: bool,
    pub(super) start_key: Option<Item>,
    pub(super) expressions: Expressions,
}

fn invalid_start(error: Error) -> Error {
    match error.kind {
        ErrorKind::Validation => Error::validation(format!("{INVALID_START}: {}", error.message)),
        _ => error,
    }
}

/// Returns those of `names` that `index` lacks, as a list for a message.
pub(in crate::api) fn unprojected(
    schema: &Schema,
    index: &Index,
    names: Option<Vec<&str>>,
) -> Option<String> {
    let mut names = names?;
    names.retain(|name| !schema.projects(index, name));
    names.sort_unstable();
    names.dedup();
    (!names.is_empty()).then(|| format!("[{}]", excerpt(&names.join(", "))))
}

impl<'a> Selection<'a> {
    /// The caller has checked `Limit` and its own parameters into `constraints`.
    pub(super) fn parse(
        session: &Session<'_>,
        input: &Object<'a>,
        usage: Usage,
        mut constraints: Constraints,
    ) -> Result<(Selection<'a>, Capacity)> {
        let select =
            constraints.one_of("select", input.string("Select")?.as_deref(), &Select::NAMES);
        let index_name = input.string("IndexName")?;
        constraints.name("indexName", index_name.as_deref());
        let capacity = Capacity::parse(input, &mut constraints)?;
        let is_consistent = input.boolean("ConsistentRead")?.unwrap_or(false);
        constraints.finish()?;
        let limit = input.integer("Limit")?.and_then(|it| it.try_into().ok()).unwrap_or(usize::MAX);
        let select = Select::resolve(select, input)?;
        usage.check_combination(input)?;
        let start_key =
            input.get("ExclusiveStartKey").map(Item::parse).transpose().map_err(invalid_start);
        // DynamoDB checks the key after the legacy parameters, but before the expressions.
        let is_legacy = || {
            ["QueryFilter", "ScanFilter", "AttributesToGet"]
                .iter()
                .any(|it| input.get(it).is_some())
        };
        let expressions = Expressions::parse(input, usage, &mut session.new_budget());
        let (expressions, start_key) = match (expressions, start_key) {
            (_, Err(error)) if !is_legacy() => return Err(error),
            (expressions, start_key) => (expressions?, start_key?),
        };
        Ok((
            Selection { index_name, select, limit, is_consistent, start_key, expressions },
            capacity,
        ))
    }

    /// Checks the request against `table`.
    pub(super) fn plan(&'a self, table: &'a Arc<Table>) -> Result<Plan<'a>> {
        let Selection { limit, is_consistent, .. } = *self;
        let (schema, filter) = (&table.schema, self.expressions.condition.as_ref());
        let index = self
            .index_name
            .as_ref()
            .map(|name| find_index(schema, name, is_consistent))
            .transpose()?;
        let mut plan = Plan { table, index, filter, limit, is_consistent, fetches_items: false };
        if let Some(key) = &self.start_key {
            self.check_start_key(&plan, key)?;
        }
        keys::check_projection(schema, self.expressions.projection.as_ref())?;
        if let Some(index) = index.filter(|it| it.projection != IndexProjection::All) {
            plan.fetches_items = self.needs_items(schema, index)?;
        }
        Ok(plan)
    }

    fn check_start_key(&self, plan: &Plan<'_>, key: &Item) -> Result<()> {
        let table_key = &plan.table.schema.key;
        if plan.index.is_some() || !self.expressions.key_conditions.is_empty() {
            let read_key = plan.index.map_or(table_key, |it| &it.key);
            let others = table_key.attributes().filter(|it| !read_key.contains(&it.0.name));
            let invalid = || Error::validation(INVALID_START);
            if key.len() != read_key.attributes().chain(others).count() {
                return Err(invalid());
            }
            for attribute in read_key.attributes() {
                keys::check_value(attribute, key.get(&attribute.0.name).ok_or_else(invalid)?)?;
            }
        } else if !keys::is_key(table_key, key) {
            return Err(invalid_start(keys::mismatch()));
        }
        keys::check_values(table_key, key).map_err(invalid_start)
    }

    /// Returns whether the read must fetch attributes that `index` lacks. Only a local index can.
    fn needs_items(&self, schema: &Schema, index: &Index) -> Result<bool> {
        let (Expressions { condition, projection, .. }, name) = (&self.expressions, &index.name);
        let missing = unprojected(schema, index, projection.as_ref().map(Projection::attributes));
        if !index.is_global {
            let filtered =
                unprojected(schema, index, condition.as_ref().map(Condition::attributes));
            return Ok(self.select == Select::All || missing.is_some() || filtered.is_some());
        }
        match missing {
            Some(missing) => Err(Error::invalid_parameter(format!(
                "Global secondary index {name} does not project {missing}"
            ))),
            None if self.select == Select::All => Err(Error::invalid_parameter(format!(
                "Select type ALL_ATTRIBUTES is not supported for global secondary index {name} \
                 because its projection type is not ALL"
            ))),
            None => Ok(false),
        }
    }

    pub(super) fn respond(
        &self,
        plan: &Plan<'_>,
        page: &Page,
        capacity: &Capacity,
    ) -> Result<Vec<u8>> {
        let mut output = Output::new();
        output.name("Count").value(page.items.len());
        output.name("ScannedCount").value(page.scanned_count);
        if let Some(key) = &page.last_key {
            output.name("LastEvaluatedKey").item(key);
        }
        capacity.write_one(&mut output);
        if self.select == Select::Count {
            return Ok(output.finish());
        }
        if self.select != Select::Specific {
            output.reserve(json_bytes(&page.items));
        }
        output.name("Items").list(|output| match plan.index {
            // Only the filter needed the whole items.
            Some(index) if plan.fetches_items && self.select == Select::Projected => {
                for item in &page.items {
                    output.item(&item.decode_only(|name| plan.table.schema.projects(index, name))?);
                }
                Ok(())
            }
            _ => write_items(output, &page.items, self.expressions.projection.as_ref()),
        })?;
        Ok(output.finish())
    }
}
