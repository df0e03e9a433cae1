//! PutItem, UpdateItem and DeleteItem, and the same writes as parts of other operations.

use super::capacity::Capacity;
use super::collections::Collections;
use super::get::json_bytes;
use super::keys;
use crate::api::output::Output;
use crate::base::constraints::{Constraints, table_name};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::{Json, Object};
use crate::expression::{Expressions, MemoryBudget, Update, Usage};
use crate::model::schema::Schema;
use crate::session::{
    Action, Outcome, ReturnValues, Session, Table, Write, WriteOptions, Written, items,
};
use crate::value::{Item, StoredItem};
use std::fmt::Display;
use std::sync::Arc;

const ON_FAILURE: &str = "ReturnValuesOnConditionCheckFailure";

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum WriteKind {
    Put,
    Update,
    Delete,
    Check,
}

impl WriteKind {
    /// Returns the parameter that identifies the item, and its name in messages.
    fn parameter(self) -> (&'static str, &'static str) {
        if self == WriteKind::Put { ("Item", "item") } else { ("Key", "key") }
    }

    /// Checks the constraints that all writes share. Their paths start with `prefix`.
    pub(super) fn constrain(
        self,
        input: &Object<'_>,
        prefix: &dyn Display,
        constraints: &mut Constraints,
    ) -> Result<()> {
        let (name, path) = self.parameter();
        constraints.required(format_args!("{prefix}{path}"), input.get(name));
        constraints.one_of(
            format_args!("{prefix}returnValuesOnConditionCheckFailure"),
            input.string(ON_FAILURE)?.as_deref(),
            &["ALL_OLD", "NONE"],
        );
        Ok(())
    }
}

/// A write that has not been checked against its table yet.
pub(super) struct WriteRequest {
    kind: WriteKind,
    /// The new item of a put, and otherwise the key.
    pub(super) item: Item,
    update: Update,
    options: WriteOptions,
}

impl WriteRequest {
    /// Reads only the item or the key.
    pub(super) fn parse_plain(input: &Object<'_>, kind: WriteKind) -> Result<WriteRequest> {
        let item = Item::parse(input.get(kind.parameter().0).unwrap_or(Json("{}")))?;
        Ok(WriteRequest { kind, item, update: Update::default(), options: WriteOptions::default() })
    }

    pub(super) fn parse(
        input: &Object<'_>,
        kind: WriteKind,
        budget: &mut MemoryBudget<'_>,
    ) -> Result<WriteRequest> {
        let usage = if kind == WriteKind::Update { Usage::Update } else { Usage::Write };
        usage.check_combination(input)?;
        let mut request = WriteRequest::parse_plain(input, kind)?;
        let Expressions { condition, update, .. } = Expressions::parse(input, usage, budget)?;
        request.update = update.unwrap_or_default();
        request.options.condition = condition;
        request.options.returns_on_failure =
            input.string(ON_FAILURE)?.is_some_and(|it| it == "ALL_OLD");
        Ok(request)
    }

    /// Returns whether its table and index keys have the right names and types.
    pub(super) fn has_key_types(&self, schema: &Schema) -> bool {
        let WriteRequest { kind, item, update, .. } = self;
        if *kind == WriteKind::Put {
            return keys::has_types(&schema.key, item) && keys::has_index_types(schema, item);
        }
        keys::is_key(&schema.key, item)
            && keys::has_index_types(schema, &keys::assigned_index_keys(schema, update))
    }

    /// Checks the write against `table`.
    pub(super) fn bind(
        self,
        table: &Arc<Table>,
        capacity: &Capacity,
        collections: &mut Collections,
    ) -> Result<Write> {
        let WriteRequest { kind, item, update, options } = self;
        let key = match kind {
            WriteKind::Put => keys::of_item(table, &item)?,
            _ => keys::of_key(table, &item)?,
        };
        if kind != WriteKind::Check {
            collections.add(table, &item);
        }
        let action = match kind {
            WriteKind::Put => Action::Put(StoredItem::checked(&item)?),
            WriteKind::Update => {
                keys::check_update(&table.schema, &update)?;
                Action::Update { key: item, update }
            }
            WriteKind::Delete => Action::Delete,
            WriteKind::Check => Action::Check,
        };
        Ok(Write {
            key,
            action,
            options: WriteOptions { measures: capacity.is_requested(), ..options },
        })
    }
}

/// Returns by how much a stored item exceeds its `request`. A number such as `1e125` is stored with
/// all its zeros.
pub(super) fn growth_bytes(write: &Write, request: Json<'_>) -> usize {
    let Action::Put(item) = &write.action else { return 0 };
    item.json().len().saturating_sub(request.0.len())
}

/// Converts an outcome other than success to DynamoDB's error.
pub(in crate::api) fn written(outcome: Outcome) -> Result<Written> {
    let failed = || Error::new(ErrorKind::ConditionalCheckFailed, "The conditional request failed");
    match outcome {
        Outcome::Written(written) => Ok(written),
        Outcome::ConditionFailed(None) => Err(failed()),
        Outcome::ConditionFailed(Some(item)) => Err(failed().with_member("Item", item.json())),
        Outcome::Invalid(error) => Err(error),
    }
}

fn parse_single(
    session: &Session<'_>,
    input: &Object<'_>,
    kind: WriteKind,
) -> Result<(WriteRequest, Capacity, Collections)> {
    let mut constraints = Constraints::default();
    let capacity = Capacity::parse(input, &mut constraints)?;
    kind.constrain(input, &"", &mut constraints)?;
    let names = ["ALL_NEW", "UPDATED_OLD", "ALL_OLD", "NONE", "UPDATED_NEW"];
    let returns =
        constraints.one_of("returnValues", input.string("ReturnValues")?.as_deref(), &names);
    let collections = Collections::parse(input, &mut constraints)?;
    constraints.finish()?;
    let mut request = WriteRequest::parse(input, kind, &mut session.new_budget())?;
    request.options.returns = match returns.unwrap_or("NONE") {
        "NONE" => ReturnValues::None,
        "ALL_OLD" => ReturnValues::AllOld,
        _ if kind != WriteKind::Update => {
            return Err(Error::validation("ReturnValues can only be ALL_OLD or NONE"));
        }
        "ALL_NEW" => ReturnValues::AllNew,
        "UPDATED_OLD" => ReturnValues::UpdatedOld,
        _ => ReturnValues::UpdatedNew,
    };
    Ok((request, capacity, collections))
}

async fn write_single(
    session: &Session<'_>,
    input: &Object<'_>,
    kind: WriteKind,
) -> Result<Vec<u8>> {
    let name = table_name(input)?;
    let (request, mut capacity, mut collections) = parse_single(session, input, kind)?;
    let table = session.table(&name).await?;
    let write = request.bind(&table, &capacity, &mut collections)?;
    let written = written(items::write(session, 0, write).await?)?;

    let mut output = Output::with_capacity(json_bytes(&written.attributes));
    if let Some(attributes) = &written.attributes {
        output.name("Attributes").raw(attributes.json());
    }
    capacity.add_write(&table, &written);
    capacity.write_one(&mut output);
    collections.write_one(&mut output);
    Ok(output.finish())
}

pub(crate) async fn put_item(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    write_single(session, input, WriteKind::Put).await
}

pub(crate) async fn update_item(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    write_single(session, input, WriteKind::Update).await
}

pub(crate) async fn delete_item(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    write_single(session, input, WriteKind::Delete).await
}
