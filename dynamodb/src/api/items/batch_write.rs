//! BatchWriteItem. All writes are validated before the first one starts.

use super::batch::{request_items, settle, too_many};
use super::capacity::Capacity;
use super::collections::Collections;
use super::keys;
use super::write::{WriteKind, WriteRequest, growth_bytes, written};
use crate::api::output::Output;
use crate::base::constraints::Constraints;
use crate::base::error::{Error, Result};
use crate::base::input::{Json, Object};
use crate::session::{Session, items};
use futures_util::future::join_all;
use std::borrow::Cow;
use std::sync::Arc;

const OPERATION: &str = "BatchWriteItem";
const WRITE_COUNT_MAX: usize = 25;

/// The writes of one table.
struct Group<'a> {
    /// The name or ARN in the request.
    given: Cow<'a, str>,
    name: Cow<'a, str>,
    /// The writes that have not been processed.
    requests: Vec<Json<'a>>,
}

fn parse<'a>(input: &Object<'a>) -> Result<(Vec<Group<'a>>, Capacity, Collections)> {
    let (mut constraints, mut groups) = (Constraints::default(), Vec::new());
    let mut capacity = Capacity::parse(input, &mut constraints)?;
    let collections = Collections::parse(input, &mut constraints)?;
    for (given, json) in request_items(input, OPERATION, WRITE_COUNT_MAX)?.0 {
        let name = constraints.table_name("requestItems", Some(given.clone()));
        let requests = json.list()?;
        if !(1..=WRITE_COUNT_MAX).contains(&requests.len()) {
            constraints.fail(
                "requestItems",
                format_args!("{{{given}=[{}]}}", if requests.is_empty() { "" } else { "..." }),
                "Map value must satisfy constraint: [Member must have length less than or equal \
                 to 25, Member must have length greater than or equal to 1]",
            );
            continue;
        }
        capacity.echo(&given);
        groups.push(Group { given, name, requests });
    }
    constraints.finish()?;
    match groups.iter().map(|it| it.requests.len()).sum::<usize>() > WRITE_COUNT_MAX {
        true => Err(too_many(OPERATION)),
        false => Ok((groups, capacity, collections)),
    }
}

fn parse_request(json: Json<'_>, table: &str, number: usize) -> Result<WriteRequest> {
    let request = json.object()?;
    let (input, kind, path) =
        match (request.object("PutRequest")?, request.object("DeleteRequest")?) {
            (Some(input), None) => (input, WriteKind::Put, "putRequest"),
            (None, Some(input)) => (input, WriteKind::Delete, "deleteRequest"),
            // DynamoDB reuses this message.
            _ => {
                return Err(Error::validation(
                    "Supplied AttributeValue has more than one datatypes set, must contain exactly \
                 one of the supported datatypes",
                ));
            }
        };
    let mut constraints = Constraints::default();
    kind.constrain(
        &input,
        &format_args!("requestItems.{table}.member.{number}.member.{path}."),
        &mut constraints,
    )?;
    constraints.finish()?;
    WriteRequest::parse_plain(&input, kind)
}

pub(crate) async fn batch_write_item(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let (mut groups, mut capacity, mut collections) = parse(input)?;
    let mut writes = Vec::new();
    for group in &groups {
        // A parsed item can be much larger than a stored one, so only one exists at a time.
        for (json, number) in group.requests.iter().zip(1..) {
            let request = parse_request(*json, &group.given, number)?;
            let table = session.table(&group.name).await?;
            if !keys::has_types(&table.schema.key, &request.item) {
                return Err(keys::mismatch());
            }
            let write = request.bind(&table, &capacity, &mut collections)?;
            session.charge(growth_bytes(&write, *json))?;
            writes.push(write);
        }
    }
    keys::check_distinct(writes.iter().map(|it| &it.key))?;

    let writing = writes.into_iter().enumerate().map(|(ordinal, write)| async move {
        let table = Arc::clone(&write.key.table);
        Ok((table, written(items::write(session, ordinal, write).await?)?))
    });
    let mut results = settle(join_all(writing).await)?.into_iter();
    for group in &mut groups {
        group.requests.retain(|_| {
            let Some((table, written)) = results.next().flatten() else { return true };
            capacity.add_write(&table, &written);
            false
        });
    }

    let mut output = Output::new();
    output.name("UnprocessedItems").object(|output| {
        for group in groups.iter().filter(|it| !it.requests.is_empty()) {
            output.name(&group.given).echo_list(&group.requests);
        }
    });
    capacity.write_list(&mut output);
    collections.write_map(&mut output);
    Ok(output.finish())
}
