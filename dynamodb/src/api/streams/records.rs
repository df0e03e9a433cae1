//! `GetRecords`.

use super::inspect::find;
use super::position::{OLDEST, ShardIterator, parse_shard_id, sequence_number, trimmed};
use crate::api::output::Output;
use crate::api::parameters::Parameters;
use crate::api::shapes::view_type;
use crate::base::error::Result;
use crate::base::input::Object;
use crate::model::records::{Event, StreamRecord};
use crate::model::schema::StreamDefinition;
use crate::model::shards::Shard;
use crate::session::{Session, streams};
use xxhash_rust::xxh3::xxh3_128;

/// Consumers recognize a removal by the TTL from exactly this identity.
const TTL_IDENTITY: &[u8] = br#"{"PrincipalId":"dynamodb.amazonaws.com","Type":"Service"}"#;
/// About the size of a record's JSON without its keys and images.
const ENVELOPE_BYTES: usize = 400;

pub(crate) async fn get_records(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let (text, limit) = Parameters::read(input, |it| {
        Ok((it.required_text("ShardIterator", 1..=2048)?, it.limit(1000)?))
    })?;
    let iterator = ShardIterator::parse(&text, session.now_ms())?;
    let definition = find(session, iterator.stream_arn).await?;
    let shard = parse_shard_id(definition.stream, iterator.shard_id)?;
    let last = streams::last_sequence(session, &definition, shard).await?;
    let (mut records, mut next) = (Vec::new(), iterator.next.max(1));
    if next <= last {
        records = streams::read(session, (&definition, shard), next, limit).await?;
        next = advance(iterator.next, last, &mut records)?;
        session.charge(records.len() * ENVELOPE_BYTES)?;
    }

    let mut output = Output::new();
    output.name("Records").list(|output| {
        for record in &records {
            output.object(|it| write_record(it, session.caller.region, &definition, shard, record));
        }
    });
    if definition.is_open(shard) || next <= last {
        let iterator = ShardIterator { next, issued_ms: session.now_ms(), ..iterator };
        output.name("NextShardIterator").value(iterator.to_string());
    }
    Ok(output.finish())
}

/// Returns the position after `records`, which were read from `position`. A consumer never skips a
/// record unnoticed: if some expired during the read, the page ends there and the next one fails.
fn advance(position: u64, last: u64, records: &mut Vec<StreamRecord>) -> Result<u64> {
    let first = records.first().map_or(last + 1, |it| it.sequence);
    if position != OLDEST && position != first {
        return Err(trimmed());
    }
    let count = records.iter().zip(first..).take_while(|(it, next)| it.sequence == *next).count();
    records.truncate(count);
    Ok(first + count as u64)
}

fn write_record(
    output: &mut Output,
    region: &str,
    definition: &StreamDefinition,
    shard: Shard,
    record: &StreamRecord,
) {
    let StreamDefinition { buckets, stream, .. } = *definition;
    let identity = [buckets.table_id, stream.created_ms, shard.number().into(), record.sequence];
    let event_id = xxh3_128(identity.map(u64::to_le_bytes).as_flattened());
    output.name("eventID").value(format!("{event_id:032x}"));
    output.name("eventName").value(match record.event {
        Event::Insert => "INSERT",
        Event::Modify => "MODIFY",
        Event::Remove | Event::Expire => "REMOVE",
    });
    output.name("eventVersion").value("1.1");
    output.name("eventSource").value("aws:dynamodb");
    output.name("awsRegion").value(region);
    if record.event == Event::Expire {
        output.name("userIdentity").raw(TTL_IDENTITY);
    }
    output.name("dynamodb").object(|output| {
        let items = [Some(&record.keys), record.new_image.as_ref(), record.old_image.as_ref()];
        for (name, item) in ["Keys", "NewImage", "OldImage"].into_iter().zip(items) {
            if let Some(item) = item {
                output.name(name).raw(item.json());
            }
        }
        output.name("SizeBytes").value(items.iter().flatten().map(|it| it.size()).sum::<usize>());
        output.name("ApproximateCreationDateTime").value(record.created_ms / 1000);
        output.name("SequenceNumber").value(sequence_number(shard, record.sequence));
        output.name("StreamViewType").value(view_type(stream));
    });
}
