//! ExecuteStatement.

use super::mutation::{self, KeyedMutation};
use super::next_token::{Position, TOKEN_LENGTH_MAX};
use super::request::Request;
use super::select::Read;
use crate::api::items::capacity::Capacity;
use crate::api::items::get::{json_bytes, write_items};
use crate::api::output::Output;
use crate::base::constraints::Constraints;
use crate::base::error::{Error, Result};
use crate::base::input::Object;
use crate::partiql::Command;
use crate::session::Session;

pub(crate) async fn execute_statement(
    session: &Session<'_>,
    input: &Object<'_>,
) -> Result<Vec<u8>> {
    let (limit, token) = (input.integer("Limit")?, input.string("NextToken")?);
    let mut constraints = Constraints::default();
    constraints.range("limit", limit, 1..=i64::MAX);
    constraints.text("nextToken", token.as_deref(), 1..=TOKEN_LENGTH_MAX);
    let request = Request::parse(input, "", &mut constraints)?;
    let mut capacity = Capacity::parse(input, &mut constraints)?;
    constraints.finish()?;
    let statement = request.statement_outside_transaction(&mut session.new_budget())?;

    let table = session.table(&statement.table).await?;
    let mut output = Output::new();
    let (items, columns) = match statement.command {
        Command::Select(select) => {
            let limit = limit.and_then(|it| it.try_into().ok()).unwrap_or(usize::MAX);
            let read = Read::new(&table, &select, limit, request.is_consistent)?;
            let start = token.map(|it| Position::decode(&it, &request)).transpose()?;
            let (items, end) = read.page(session, start, &mut capacity).await?;
            if let Some(end) = end {
                output.name("LastEvaluatedKey").item(&end.last_key);
                output.name("NextToken").value(end.encode(&request)?);
            }
            (items, select.columns)
        }
        Command::Write(_) if token.is_some() => {
            return Err(Error::validation("NextToken requires a SELECT statement"));
        }
        Command::Write(mutation) => {
            let keyed = KeyedMutation::checked(mutation, &table.schema.key)?;
            let written =
                mutation::apply(session, 0, keyed.bind(&table, &request, &capacity)?).await?;
            capacity.add_write(&table, &written);
            (Vec::from_iter(written.attributes), None)
        }
    };
    capacity.write_one(&mut output);
    if columns.is_none() {
        output.reserve(json_bytes(&items));
    }
    output.name("Items").list(|output| write_items(output, &items, columns.as_ref()))?;
    Ok(output.finish())
}
