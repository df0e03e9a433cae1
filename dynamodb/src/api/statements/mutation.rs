//! Converts INSERT, UPDATE, DELETE and EXISTS to conditional writes.

use super::request::Request;
use crate::api::items::capacity::Capacity;
use crate::api::items::keys;
use crate::api::items::write::written;
use crate::base::error::{Error, ErrorKind, Result};
use crate::expression::{Condition, Path};
use crate::model::key::KeySchema;
use crate::partiql::{Mutation, Returning, Verb, check_key_types, split_key};
use crate::session::{Action, ReturnValues, Session, Table, Write, WriteOptions, Written, items};
use crate::value::{Item, StoredItem};
use std::sync::Arc;

/// A mutation whose key has been taken out of its condition.
pub(super) struct KeyedMutation {
    key: Item,
    mutation: Mutation,
}

impl KeyedMutation {
    /// Fails if the WHERE clause does not name one item.
    pub(super) fn new(mutation: Mutation, schema: &KeySchema) -> Result<KeyedMutation> {
        let (key, condition) = match &mutation.verb {
            Verb::Insert(item) => (schema.extract(item), None),
            _ => split_key(schema, mutation.condition)?,
        };
        Ok(KeyedMutation { key, mutation: Mutation { condition, ..mutation } })
    }

    /// Also checks the types of the key. Only a transaction leaves that to [`Self::bind`], whose
    /// messages are those of the item operations.
    pub(super) fn checked(mutation: Mutation, schema: &KeySchema) -> Result<KeyedMutation> {
        let keyed = KeyedMutation::new(mutation, schema)?;
        check_key_types(schema, &keyed.key).map(|()| keyed)
    }

    pub(super) fn has_condition(&self) -> bool {
        self.mutation.condition.is_some()
    }

    /// Checks the write against `table`.
    pub(super) fn bind(
        self,
        table: &Arc<Table>,
        request: &Request<'_>,
        capacity: &Capacity,
    ) -> Result<Write> {
        let KeyedMutation { key, mutation: Mutation { verb, condition, returning } } = self;
        let address = match &verb {
            Verb::Insert(item) => keys::of_item(table, item)?,
            _ => keys::of_key(table, &key)?,
        };
        let returns_on_failure = request.returns_on_failure && condition.is_some();
        let exists = Condition::Exists(Path::attribute(&table.schema.key.hash()[0].name));
        let condition = match verb {
            Verb::Insert(_) => Some(exists.negated()),
            // Deleting an absent item succeeds, whatever the condition.
            Verb::Delete => condition.map(|it| exists.negated().or(it)),
            Verb::Update(_) | Verb::Exists => {
                Some(condition.into_iter().fold(exists, Condition::and))
            }
        };
        let action = match verb {
            Verb::Insert(item) => Action::Put(StoredItem::checked(&item)?),
            Verb::Update(update) => {
                keys::check_update(&table.schema, &update)?;
                Action::Update { key, update }
            }
            Verb::Delete => Action::Delete,
            Verb::Exists => Action::Check,
        };
        let (returns, measures) = (return_values(returning), capacity.is_requested());
        let options = WriteOptions { condition, returns, returns_on_failure, measures };
        Ok(Write { key: address, action, options })
    }
}

fn return_values(returning: Option<Returning>) -> ReturnValues {
    match returning {
        None => ReturnValues::None,
        Some(Returning { is_all: true, is_old: true }) => ReturnValues::AllOld,
        Some(Returning { is_all: true, is_old: false }) => ReturnValues::AllNew,
        Some(Returning { is_all: false, is_old: true }) => ReturnValues::UpdatedOld,
        Some(Returning { is_all: false, is_old: false }) => ReturnValues::UpdatedNew,
    }
}

pub(super) fn is_insert(write: &Write) -> bool {
    matches!(write.action, Action::Put(_))
}

/// Converts the error of a write to that of its statement.
pub(super) fn statement_error(is_insert: bool, error: Error) -> Error {
    match is_insert && error.kind == ErrorKind::ConditionalCheckFailed {
        true => Error::new(ErrorKind::DuplicateItem, "Duplicate primary key exists in table"),
        false => error,
    }
}

/// Applies a write outside a transaction. `ordinal` is its position in the request.
pub(super) async fn apply(session: &Session<'_>, ordinal: usize, write: Write) -> Result<Written> {
    let is_insert = is_insert(&write);
    let outcome = items::write(session, ordinal, write).await?;
    written(outcome).map_err(|error| statement_error(is_insert, error))
}

/// Counts an inserted item, which can be far larger than its statement.
pub(super) fn charge(session: &Session<'_>, write: &Write) -> Result<()> {
    session.charge(if let Action::Put(item) = &write.action { item.json().len() } else { 0 })
}
