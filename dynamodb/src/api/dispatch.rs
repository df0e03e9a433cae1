//! The list of operations, and the loop that repeats one after a schema change.

use super::{items, statements, streams, tables};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::host::Right;
use crate::base::input::{Json, Object, excerpt};
use crate::session::{Caller, Session};
use crate::store::Stores;
use futures_util::future::BoxFuture;

const ATTEMPT_COUNT_MAX: usize = 8;
const TARGET_PREFIXES: [&str; 2] = ["DynamoDB_20120810.", "DynamoDBStreams_20120810."];

/// Each line has an operation, the highest permission that it can require, and its handler.
macro_rules! operations {
    ($($name:ident: $right:ident, $handler:path;)*) => {
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        pub(crate) enum Operation {
            $($name,)*
        }

        impl Operation {
            /// All operations, in the order of their discriminants.
            pub(crate) const ALL: [Operation; [$(Operation::$name),*].len()] =
                [$(Operation::$name),*];

            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Operation::$name => stringify!($name),)*
                }
            }

            pub(crate) fn may_write(self) -> bool {
                Right::Read < match self {
                    $(Operation::$name => Right::$right,)*
                }
            }

            /// Boxes the handler, so that a request does not pay for the largest one's future.
            fn start<'a>(
                self,
                session: &'a Session<'_>,
                input: &'a Object<'_>,
            ) -> BoxFuture<'a, Result<Vec<u8>>> {
                match self {
                    $(Operation::$name => Box::pin($handler(session, input)),)*
                }
            }
        }
    };
}

operations! {
    GetItem: Read, items::get_item;
    PutItem: Write, items::put_item;
    UpdateItem: Write, items::update_item;
    DeleteItem: Write, items::delete_item;
    Query: Read, items::query;
    Scan: Read, items::scan;
    BatchGetItem: Read, items::batch_get_item;
    BatchWriteItem: Write, items::batch_write_item;
    TransactGetItems: Read, items::transact_get_items;
    TransactWriteItems: Write, items::transact_write_items;
    ExecuteStatement: Write, statements::execute_statement;
    BatchExecuteStatement: Write, statements::batch_execute_statement;
    ExecuteTransaction: Write, statements::execute_transaction;
    CreateTable: Admin, tables::create_table;
    DescribeTable: Read, tables::describe_table;
    ListTables: Read, tables::list_tables;
    UpdateTable: Admin, tables::update_table;
    DeleteTable: Admin, tables::delete_table;
    RestoreTableToPointInTime: Admin, tables::restore_table_to_point_in_time;
    TagResource: Admin, tables::tag_resource;
    UntagResource: Admin, tables::untag_resource;
    ListTagsOfResource: Read, tables::list_tags_of_resource;
    UpdateTimeToLive: Admin, tables::update_time_to_live;
    DescribeTimeToLive: Read, tables::describe_time_to_live;
    DescribeLimits: Read, tables::describe_limits;
    DescribeContinuousBackups: Read, tables::describe_continuous_backups;
    DescribeContributorInsights: Read, tables::describe_contributor_insights;
    DescribeKinesisStreamingDestination: Read, tables::describe_kinesis_streaming_destination;
    ListStreams: Read, streams::list_streams;
    DescribeStream: Read, streams::describe_stream;
    GetShardIterator: Read, streams::get_shard_iterator;
    GetRecords: Read, streams::get_records;
}

impl Operation {
    /// Parses the value of the `X-Amz-Target` header.
    pub(crate) fn parse(target: &str) -> Result<Operation> {
        let name = TARGET_PREFIXES.iter().find_map(|it| target.strip_prefix(it));
        Operation::ALL.into_iter().find(|it| Some(it.name()) == name).ok_or_else(|| {
            let name = excerpt(&name.unwrap_or(target));
            let message = format!("Treering does not support the operation '{name}'");
            Error::new(ErrorKind::UnknownOperation, message)
        })
    }
}

/// Executes a request, and returns the body of its response.
pub(crate) async fn execute(
    stores: &Stores,
    caller: Caller<'_>,
    operation: Operation,
    body: &[u8],
) -> Result<Vec<u8>> {
    let not_text = |_| Error::new(ErrorKind::Serialization, "The request is not valid UTF-8");
    let input = Json(str::from_utf8(body).map_err(not_text)?).object()?;
    let session = Session::open(stores, caller).await?;
    for _ in 0..ATTEMPT_COUNT_MAX {
        match operation.start(&session, &input).await {
            Err(error) if error.kind == ErrorKind::StaleSchema => {}
            Err(error) if may_depend_on_schema(&error) && session.has_stale_tables().await? => {}
            result => return result,
        }
    }
    Err(Error::stale_schema())
}

fn may_depend_on_schema(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Validation | ErrorKind::ResourceNotFound)
        || error.cause == Some(Cause::InvalidPart)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_operation_is_refused_by_name() {
        for (target, name) in [
            ("DynamoDB_20120810.CreateBackup", "'CreateBackup'"),
            ("DynamoDB_20111205.GetItem", "'DynamoDB_20111205.GetItem'"),
        ] {
            let error = Operation::parse(target).unwrap_err();
            assert_eq!(error.kind, ErrorKind::UnknownOperation);
            assert!(error.message.ends_with(name), "{error:?}");
        }
    }
}
