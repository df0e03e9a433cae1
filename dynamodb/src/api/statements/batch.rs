//! BatchExecuteStatement. All statements are validated before the first one runs, and each then
//! succeeds or fails alone.

use super::mutation::{self, KeyedMutation};
use super::request::Request;
use super::select::{check_key_value, item_key, write_item};
use crate::api::items::capacity::Capacity;
use crate::api::items::keys;
use crate::api::items::transaction::{reason_code, write_reason};
use crate::api::output::Output;
use crate::base::constraints::Constraints;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::Object;
use crate::partiql::{Columns, Command, ReadPlan, Statement};
use crate::session::{ItemKey, Session, Table, Write, Written, items};
use crate::value::StoredItem;
use futures_util::future::join_all;
use std::sync::Arc;

const STATEMENT_COUNT_MAX: usize = 25;

/// A statement that has been checked against its table.
enum Part {
    Get(ItemKey, Option<Columns>),
    Write(Box<Write>),
}

enum Reply {
    Found(Option<StoredItem>, Option<Columns>),
    Written(Written),
}

impl Part {
    fn new(
        table: &Arc<Table>,
        command: Command,
        request: &Request<'_>,
        capacity: &Capacity,
    ) -> Result<Part> {
        Ok(match command {
            Command::Select(select) => {
                let plan = ReadPlan::new(&select, &table.schema.key, check_key_value)?;
                Part::Get(item_key(table, plan, "BatchExecuteStatement")?, select.columns)
            }
            Command::Write(mutation) => {
                let keyed = KeyedMutation::checked(mutation, &table.schema.key)?;
                Part::Write(Box::new(keyed.bind(table, request, capacity)?))
            }
        })
    }

    fn key(&self) -> &ItemKey {
        match self {
            Part::Get(key, _) => key,
            Part::Write(write) => &write.key,
        }
    }

    async fn run(
        self,
        session: &Session<'_>,
        ordinal: usize,
        is_consistent: bool,
    ) -> Result<Reply> {
        Ok(match self {
            Part::Get(key, columns) => {
                Reply::Found(items::get(session, &key, is_consistent).await?, columns)
            }
            Part::Write(write) => Reply::Written(mutation::apply(session, ordinal, *write).await?),
        })
    }
}

/// Returns the code under which a statement reports `error`, or fails the whole request with it.
/// That includes a write with an unknown outcome, because only the retry of a whole request is
/// applied once.
fn error_code(error: &Error) -> Result<&'static str> {
    match error.is_transient() {
        true => Ok("ThrottlingError"),
        false => reason_code(error.kind).ok_or_else(|| error.clone()),
    }
}

/// A statement at some stage, and its table if that was found.
type Entry<T> = (Option<Arc<Table>>, Result<T>);

async fn prepare(
    session: &Session<'_>,
    requests: &[Request<'_>],
    capacity: &Capacity,
) -> Result<Vec<Entry<Part>>> {
    let (mut entries, mut is_read) = (Vec::new(), None);
    let mut budget = session.new_budget();
    for request in requests {
        entries.push(match request.statement_outside_transaction(&mut budget) {
            Ok(it) if *is_read.get_or_insert(it.is_read()) != it.is_read() => {
                let message =
                    "Read and write requests together in the same batch is not supported.";
                return Err(Error::validation(message));
            }
            Ok(Statement { table, command }) => match session.table(&table).await {
                Ok(table) => {
                    let part = Part::new(&table, command, request, capacity);
                    if let Ok(Part::Write(write)) = &part {
                        mutation::charge(session, write)?;
                    }
                    (Some(table), part)
                }
                Err(error) if error.kind == ErrorKind::ResourceNotFound => (None, Err(error)),
                Err(error) => return Err(error),
            },
            Err(error) if error.kind == ErrorKind::Validation => (None, Err(error)),
            Err(error) => return Err(error),
        });
    }
    keys::check_distinct(entries.iter().flat_map(|it| &it.1).map(Part::key))?;
    if entries.iter().any(|it| it.1.is_err()) && session.has_stale_tables().await? {
        return Err(Error::stale_schema());
    }
    Ok(entries)
}

pub(crate) async fn batch_execute_statement(
    session: &Session<'_>,
    input: &Object<'_>,
) -> Result<Vec<u8>> {
    let (list, mut constraints) = (input.list("Statements")?, Constraints::default());
    let capacity = Capacity::parse(input, &mut constraints)?;
    let requests = Request::parse_list(list, "statements", STATEMENT_COUNT_MAX, &mut constraints)?;
    constraints.finish()?;

    let entries = prepare(session, &requests, &capacity).await?;
    let running = entries.into_iter().enumerate().map(|(ordinal, (table, part))| {
        let is_consistent = requests[ordinal].is_consistent;
        async move { (table, async { part?.run(session, ordinal, is_consistent).await }.await) }
    });
    let entries = join_all(running).await;
    let errors = Vec::from_iter(entries.iter().filter_map(|it| it.1.as_ref().err()));
    if errors.iter().any(|it| it.kind == ErrorKind::StaleSchema) {
        return Err(Error::stale_schema());
    }
    // SDKs back off only if the whole request fails.
    // An earlier try of a write may also have committed, so it must not be reported as failed.
    let is_partial_read = entries.iter().any(|it| matches!(it.1, Ok(Reply::Found(..))));
    if let Some(&error) = errors.iter().find(|it| it.is_transient() && !is_partial_read) {
        return Err(error.clone());
    }
    respond(entries, &requests, capacity)
}

fn respond(
    entries: Vec<Entry<Reply>>,
    requests: &[Request<'_>],
    mut capacity: Capacity,
) -> Result<Vec<u8>> {
    let mut output = Output::new();
    output.name("Responses").list(|output| {
        entries.into_iter().zip(requests).try_for_each(|(entry, request)| {
            match &entry {
                (Some(table), Ok(Reply::Found(item, _))) => {
                    capacity.add_get(table, item.as_ref(), request.is_consistent);
                }
                (Some(table), Ok(Reply::Written(written))) => capacity.add_write(table, written),
                _ => {}
            }
            output.object(|output| write_response(output, entry))
        })
    })?;
    capacity.write_list(&mut output);
    Ok(output.finish())
}

fn write_response(output: &mut Output, (table, reply): Entry<Reply>) -> Result<()> {
    if let Some(table) = table {
        output.name("TableName").value(&table.name);
    }
    match reply {
        Ok(Reply::Found(item, columns)) => write_item(output, item, columns.as_ref()),
        Ok(Reply::Written(written)) => write_item(output, written.attributes, None),
        Err(error) => {
            let code = error_code(&error)?;
            output.name("Error").object(|output| write_reason(output, code, &error));
            Ok(())
        }
    }
}
