//! Finds, lists and describes streams.

use super::position::{OLDEST, SHARD_ID_LENGTH, parse_shard_id, sequence_number, shard_id};
use crate::api::arn;
use crate::api::output::Output;
use crate::api::parameters::Parameters;
use crate::api::shapes::{view_type, write_key_schema, write_time};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::Object;
use crate::model::schema::{Stream, StreamDefinition};
use crate::model::shards::Shard;
use crate::session::{Session, streams};
use futures_util::future::try_join_all;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::timeout;

pub(super) const STREAM_ARN_LENGTH: RangeInclusive<usize> = 37..=1024;
const PAGE_LENGTH_MAX: i64 = 100;
const FIRST_SEQUENCE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn find(session: &Session<'_>, stream_arn: &str) -> Result<StreamDefinition> {
    let (table, created_ms) = arn::parse_stream(stream_arn)?;
    streams::describe(session, table, created_ms).await?.ok_or_else(|| {
        let message = format!("Requested resource not found: Stream: {stream_arn} not found");
        Error::new(ErrorKind::ResourceNotFound, message)
    })
}

fn arn_of(region: &str, definition: &StreamDefinition) -> String {
    arn::stream(region, &definition.table_name, definition.stream.created_ms)
}

fn write_names(output: &mut Output, region: &str, definition: &StreamDefinition) {
    output.name("StreamArn").value(arn_of(region, definition));
    output.name("StreamLabel").value(arn::stream_label(definition.stream.created_ms));
    output.name("TableName").value(&definition.table_name);
}

pub(crate) async fn list_streams(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let (table, limit, after) = Parameters::read(input, |it| {
        let (table, limit) = (it.name("TableName")?, it.limit(PAGE_LENGTH_MAX)?);
        Ok((table, limit, it.text("ExclusiveStartStreamArn", STREAM_ARN_LENGTH)?))
    })?;
    let after = after.as_deref().map(arn::parse_stream).transpose()?;
    let found = streams::list(session, table.as_deref(), after, limit + 1).await?;
    let (mut output, region) = (Output::new(), session.caller.region);
    output.name("Streams").list(|output| {
        for definition in found.iter().take(limit) {
            output.object(|it| write_names(it, region, definition));
        }
    });
    if found.len() > limit {
        output.name("LastEvaluatedStreamArn").value(arn_of(region, &found[limit - 1]));
    }
    Ok(output.finish())
}

struct DescribeRequest {
    stream_arn: String,
    limit: usize,
    after: String,
    /// Selects only the children of this shard.
    parent: Option<String>,
}

impl DescribeRequest {
    fn read(parameters: &mut Parameters<'_>) -> Result<DescribeRequest> {
        Ok(DescribeRequest {
            stream_arn: parameters.required_text("StreamArn", STREAM_ARN_LENGTH)?,
            limit: parameters.limit(PAGE_LENGTH_MAX)?,
            after: parameters.text("ExclusiveStartShardId", SHARD_ID_LENGTH)?.unwrap_or_default(),
            parent: parameters.object("ShardFilter", |it| {
                it.require(&["Type"]);
                it.one_of("Type", &["CHILD_SHARDS"])?;
                it.required_text("ShardId", SHARD_ID_LENGTH)
            })?,
        })
    }

    /// Returns the shards of the page, and the first one after it.
    fn shards(&self, stream: Stream) -> Result<Vec<Shard>> {
        let numbers = match &self.parent {
            Some(parent) => stream.children(parse_shard_id(stream, parent)?),
            None => 0..stream.shard_count,
        };
        let shards = numbers.filter_map(|number| stream.shard(number));
        Ok(shards.filter(|it| shard_id(stream, *it) > self.after).take(self.limit + 1).collect())
    }
}

/// Returns the sequence of a shard's oldest record, or of its next one. It is 0 until one expires.
async fn first_sequence(
    session: &Session<'_>,
    stream: &StreamDefinition,
    shard: Shard,
) -> Result<u64> {
    let last = streams::last_sequence(session, stream, shard).await?;
    let oldest = streams::read(session, (stream, shard), OLDEST, 1).await?;
    let first = oldest.first().map_or(last + 1, |record| record.sequence);
    Ok(if first == 1 { 0 } else { first })
}

/// Returns the first sequence of a shard, and its last one if it is closed.
async fn sequences(
    session: &Session<'_>,
    stream: &StreamDefinition,
    shard: Shard,
) -> Result<(u64, Option<u64>)> {
    // Consumers must find the other shards while a tablet is unavailable.
    let first = timeout(FIRST_SEQUENCE_TIMEOUT, first_sequence(session, stream, shard)).await;
    let first = first.ok().and_then(Result::ok).unwrap_or(0);
    if stream.is_open(shard) {
        return Ok((first, None));
    }
    streams::last_sequence(session, stream, shard).await.map(|last| (first.min(last), Some(last)))
}

fn write_shard(
    output: &mut Output,
    stream: Stream,
    shard: Shard,
    (first, last): (u64, Option<u64>),
) {
    output.name("ShardId").value(shard_id(stream, shard));
    if let Some(parent) = shard.parent() {
        output.name("ParentShardId").value(shard_id(stream, parent));
    }
    output.name("SequenceNumberRange").object(|output| {
        output.name("StartingSequenceNumber").value(sequence_number(shard, first));
        if let Some(last) = last {
            output.name("EndingSequenceNumber").value(sequence_number(shard, last));
        }
    });
}

pub(crate) async fn describe_stream(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let request = Parameters::read(input, DescribeRequest::read)?;
    let definition = find(session, &request.stream_arn).await?;
    let StreamDefinition { stream, is_enabled, .. } = definition;
    let page = request.shards(stream)?;
    let ranges = page.iter().take(request.limit).map(|it| sequences(session, &definition, *it));
    let ranges = try_join_all(ranges).await?;
    let mut output = Output::new();
    output.name("StreamDescription").object(|output| {
        write_names(output, session.caller.region, &definition);
        output.name("StreamStatus").value(if is_enabled { "ENABLED" } else { "DISABLED" });
        output.name("StreamViewType").value(view_type(stream));
        write_time(output, "CreationRequestDateTime", Some(stream.created_ms));
        write_key_schema(output, &definition.key);
        output.name("Shards").list(|output| {
            for (shard, range) in page.iter().zip(ranges) {
                output.object(|it| write_shard(it, stream, *shard, range));
            }
        });
        if page.len() > request.limit {
            output.name("LastEvaluatedShardId").value(shard_id(stream, page[request.limit - 1]));
        }
    });
    Ok(output.finish())
}
