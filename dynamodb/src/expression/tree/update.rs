//! Changes to the attributes of an item.

use super::edit::{Edit, edit_item};
use super::path::{Path, check_disjoint, sorted_positions};
use super::projection::{Projection, Selector};
use super::term::{Term, wrong_stored_type};
use crate::base::error::{Error, Result};
use crate::value::{ITEM_BYTES_MAX, Item, Value};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Change {
    Set(Term),
    Remove,
    /// Adds to a number or a set. In a legacy update, it also appends to a list.
    Add(Value),
    /// Removes members from a set, and the set itself if none remains.
    Delete(Value),
}

/// Changes to disjoint paths, all of which read the item as it was before the update.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Update {
    changes: Vec<(Path, Change)>,
    /// It comes from `AttributeUpdates`, whose errors differ.
    is_legacy: bool,
}

fn check_set_operand(operator: &str, value: &Value) -> Result<()> {
    let type_name = match value {
        Value::Ss(_) | Value::Ns(_) | Value::Bs(_) => return Ok(()),
        Value::S(_) => "STRING",
        Value::N(_) => "NUMBER",
        Value::B(_) => "BINARY",
        Value::Bool(_) => "BOOLEAN",
        Value::Null => "NULL",
        Value::L(_) => "LIST",
        Value::M(_) => "MAP",
    };
    Err(Error::validation(format!(
        "Incorrect operand type for operator or function; operator: {operator}, operand type: \
         {type_name}, typeSet: ALLOWED_FOR_ADD_OPERAND"
    )))
}

impl Update {
    /// Checks the paths, the types of constants, and the depth of terms.
    pub(crate) fn new(changes: Vec<(Path, Change)>) -> Result<Update> {
        let update = Update { changes, is_legacy: false };
        check_disjoint(&update.paths())?;
        // DynamoDB reports the operands of ADD and DELETE before those of functions.
        let mut terms = Ok(());
        for (_, change) in &update.changes {
            match change {
                Change::Set(term) => terms = terms.and_then(|()| term.check(0)),
                Change::Remove | Change::Add(Value::N(_)) => {}
                Change::Add(value) => check_set_operand("ADD", value)?,
                Change::Delete(value) => check_set_operand("DELETE", value)?,
            }
        }
        terms.map(|()| update)
    }

    /// Like [`Update::new`] for `AttributeUpdates`, whose parser checks the types.
    pub(in crate::expression) fn legacy(changes: Vec<(Path, Change)>) -> Result<Update> {
        let update = Update { changes, is_legacy: true };
        check_disjoint(&update.paths()).map(|()| update)
    }

    pub(crate) fn changes(&self) -> &[(Path, Change)] {
        &self.changes
    }

    /// Returns the paths that the update writes or removes.
    pub(crate) fn paths(&self) -> Vec<&Path> {
        self.changes.iter().map(|it| &it.0).collect()
    }

    /// Returns whether an absent item is created. An update that only removes does not create it,
    /// but an empty one does.
    pub(crate) fn creates_item(&self) -> bool {
        self.changes.is_empty()
            || self.changes.iter().any(|it| matches!(it.1, Change::Set(_) | Change::Add(_)))
    }

    /// Returns the parts of the old or new item for `UPDATED_OLD` or `UPDATED_NEW`. As in DynamoDB,
    /// list indexes are not adjusted for appended or removed elements.
    pub(crate) fn updated(&self, item: &Item) -> Item {
        Projection::of_disjoint(&self.paths()).apply(item)
    }

    /// Returns the new item. It fails early if the assigned values alone exceed
    /// [`ITEM_BYTES_MAX`], but the caller must check the size of the result.
    pub(crate) fn apply(&self, item: &Item) -> Result<Item> {
        let mut room_bytes = ITEM_BYTES_MAX;
        let mut values = Vec::with_capacity(self.changes.len());
        for (path, change) in &self.changes {
            let value = match change {
                Change::Set(term) => Some(term.build(item, &mut room_bytes)?),
                Change::Remove => None,
                Change::Add(value) => Some(self.add(path.get(item), value)?),
                Change::Delete(members) => self.delete(path.get(item), members)?,
            };
            if value.as_ref().is_some_and(|it| it.check_depth(path.steps.len()).is_err()) {
                return Err(Error::validation("Nesting Levels have exceeded supported limits"));
            }
            values.push(value);
        }
        let paths = self.paths();
        let edit = |at: usize| Edit { path: paths[at], value: values[at].take() };
        edit_item(item, sorted_positions(&paths).into_iter().map(edit).collect())
    }

    fn add(&self, old: Option<&Value>, value: &Value) -> Result<Value> {
        match (old, value) {
            (None, _) => Ok(value.clone()),
            (Some(Value::N(old)), Value::N(number)) => old.plus(number).map(Value::N),
            (Some(Value::L(old)), Value::L(list)) => Ok(Value::L([&old[..], list].concat())),
            (Some(old), _) => old.union(value).ok_or_else(|| self.type_mismatch()),
        }
    }

    fn delete(&self, old: Option<&Value>, members: &Value) -> Result<Option<Value>> {
        match old {
            Some(old) if old.type_name() != members.type_name() => Err(self.type_mismatch()),
            _ => Ok(old.and_then(|it| it.without(members))),
        }
    }

    fn type_mismatch(&self) -> Error {
        match self.is_legacy {
            true => Error::validation("Type mismatch for attribute to update"),
            false => wrong_stored_type(),
        }
    }
}
