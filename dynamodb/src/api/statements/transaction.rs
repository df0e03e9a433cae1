//! ExecuteTransaction. A statement that is malformed, or not allowed in a transaction, fails the
//! request. One that does not fit its table cancels the transaction.

use super::mutation::{KeyedMutation, is_insert, statement_error};
use super::request::Request;
use super::select::{item_key, write_item};
use crate::api::items::capacity::Capacity;
use crate::api::items::keys;
use crate::api::items::transaction::{self, PART_COUNT_MAX, WriteTransaction, parse_token};
use crate::api::output::Output;
use crate::base::constraints::Constraints;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::Object;
use crate::partiql::{Command, Mutation, ReadPlan, Select, Verb};
use crate::session::{ItemKey, Session, Table, Write};
use std::sync::Arc;

/// A read or a write, or the reason for which it cancels the transaction.
type Part<T> = Result<T>;

fn bind_read(table: Option<Arc<Table>>, select: &Select) -> Result<Part<ItemKey>> {
    let Some(table) = table else { return Ok(Err(Error::not_found())) };
    if select.index.is_some() {
        return Err(Error::validation("Reads on indices are not supported within transactions."));
    }
    match ReadPlan::new(select, &table.schema.key, keys::check_value) {
        Err(error) if error == keys::mismatch() => Ok(Err(error)),
        plan => item_key(&table, plan?, "ExecuteTransaction").map(Ok),
    }
}

fn bind_write(
    table: Option<Arc<Table>>,
    mutation: Mutation,
    request: &Request<'_>,
    capacity: &Capacity,
) -> Result<Part<Write>> {
    let Some(table) = table else { return Ok(Err(Error::not_found())) };
    if mutation.returning.is_some() {
        return Err(Error::validation("RETURNING clause is not supported in ExecuteTransaction."));
    }
    let is_check = matches!(mutation.verb, Verb::Exists);
    let keyed = KeyedMutation::new(mutation, &table.schema.key).map_err(|_| keys::mismatch());
    if is_check && !keyed.as_ref().is_ok_and(KeyedMutation::has_condition) {
        let message = "EXISTS() must contain a single item read with additional condition";
        return Err(Error::validation(message));
    }
    Ok(keyed.and_then(|it| it.bind(&table, request, capacity)))
}

fn in_statement(position: usize, error: Error) -> Error {
    if error.is_transient() {
        return error;
    }
    let message = format!("Validation failed in TransactStatements[{position}]: {}", error.message);
    Error { message, ..error }
}

pub(crate) async fn execute_transaction(
    session: &Session<'_>,
    input: &Object<'_>,
) -> Result<Vec<u8>> {
    let (list, mut constraints) = (input.list("TransactStatements")?, Constraints::default());
    let token = parse_token(input, &mut constraints)?;
    let requests =
        Request::parse_list(list, "transactStatements", PART_COUNT_MAX, &mut constraints)?;
    let mut capacity = Capacity::parse(input, &mut constraints)?;
    constraints.finish()?;

    let (mut reads, mut columns) = (Vec::new(), Vec::new());
    let (mut writes, mut are_inserts) = (WriteTransaction::default(), Vec::new());
    let mut budget = session.new_budget();
    for (position, request) in requests.iter().enumerate() {
        let locate = |error| in_statement(position, error);
        let statement = request.statement(&mut budget).map_err(locate)?;
        let table = match session.table(&statement.table).await {
            Err(error) if error.kind == ErrorKind::ResourceNotFound => None,
            table => Some(table?),
        };
        match statement.command {
            Command::Select(select) if are_inserts.is_empty() => {
                reads.push(bind_read(table, &select).map_err(locate)?);
                columns.push(select.columns);
            }
            Command::Write(mutation) if reads.is_empty() => {
                let part = bind_write(table, mutation, request, &capacity).map_err(locate)?;
                are_inserts.push(part.as_ref().is_ok_and(is_insert));
                part.iter().try_for_each(|write| super::mutation::charge(session, write))?;
                writes.push(part)?;
            }
            _ => {
                return Err(Error::validation(
                    "ExecuteTransaction API does not support both read and write operations in the \
                     same request.",
                ));
            }
        }
    }
    let found = if reads.is_empty() {
        let reason = |position: usize, error| statement_error(are_inserts[position], error);
        writes.commit(session, token, &mut capacity, &reason).await?;
        Vec::new()
    } else {
        transaction::read(session, reads, &mut capacity).await?
    };

    let mut output = Output::new();
    output.name("Responses").list(|output| {
        found.into_iter().zip(columns).try_for_each(|(item, columns)| {
            output.object(|output| write_item(output, item, columns.as_ref()))
        })
    })?;
    capacity.write_list(&mut output);
    Ok(output.finish())
}
