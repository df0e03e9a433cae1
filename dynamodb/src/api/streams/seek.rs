//! `GetShardIterator`.

use super::inspect::{STREAM_ARN_LENGTH, find};
use super::position::{
    OLDEST, SHARD_ID_LENGTH, ShardIterator, parse_sequence_number, parse_shard_id, trimmed,
};
use crate::api::output::Output;
use crate::api::parameters::Parameters;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::Object;
use crate::model::schema::StreamDefinition;
use crate::model::shards::Shard;
use crate::session::{Session, streams};

const ITERATOR_TYPES: [&str; 5] =
    ["AFTER_SEQUENCE_NUMBER", "LATEST", "AT_SEQUENCE_NUMBER", "TRIM_HORIZON", "AT_TIMESTAMP"];

struct Request {
    stream_arn: String,
    shard_id: String,
    kind: &'static str,
    sequence_number: Option<String>,
    time_ms: Option<u64>,
}

enum Start<'a> {
    Oldest,
    Latest,
    Sequence { number: &'a str, is_after: bool },
    Time { time_ms: u64 },
}

impl Request {
    fn read(parameters: &mut Parameters<'_>) -> Result<Request> {
        parameters.require(&["ShardIteratorType"]);
        let seconds = parameters.input.get("Timestamp").map(|it| it.0.parse::<f64>()).transpose();
        let mismatch = |_| Error::new(ErrorKind::Serialization, "Timestamp must be a number");
        Ok(Request {
            stream_arn: parameters.required_text("StreamArn", STREAM_ARN_LENGTH)?,
            shard_id: parameters.required_text("ShardId", SHARD_ID_LENGTH)?,
            kind: parameters.one_of("ShardIteratorType", &ITERATOR_TYPES)?.unwrap_or_default(),
            sequence_number: parameters.text("SequenceNumber", 21..=40)?,
            time_ms: seconds.map_err(mismatch)?.map(|it| (it * 1000.0).round() as u64),
        })
    }

    fn start(&self, now_ms: u64) -> Result<Start<'_>> {
        match (self.kind, &self.sequence_number, self.time_ms) {
            ("TRIM_HORIZON", None, None) => Ok(Start::Oldest),
            ("LATEST", None, None) => Ok(Start::Latest),
            ("AT_SEQUENCE_NUMBER", Some(number), None) => {
                Ok(Start::Sequence { number, is_after: false })
            }
            ("AFTER_SEQUENCE_NUMBER", Some(number), None) => {
                Ok(Start::Sequence { number, is_after: true })
            }
            ("AT_TIMESTAMP", None, Some(time_ms)) if time_ms <= now_ms => {
                Ok(Start::Time { time_ms })
            }
            _ => Err(Error::validation(
                "Must either specify (1) AT_SEQUENCE_NUMBER or AFTER_SEQUENCE_NUMBER and a \
                 SequenceNumber, (2) AT_TIMESTAMP and a Timestamp that is not in the future, or \
                 (3) TRIM_HORIZON or LATEST and neither",
            )),
        }
    }
}

/// Returns the position of the first record to read.
async fn seek(
    session: &Session<'_>,
    stream: &StreamDefinition,
    shard: Shard,
    start: Start<'_>,
) -> Result<u64> {
    let last = streams::last_sequence(session, stream, shard).await?;
    let read_from = |first| streams::read(session, (stream, shard), first, 1);
    match start {
        Start::Oldest => Ok(OLDEST),
        Start::Latest => Ok(last + 1),
        Start::Sequence { number, is_after } => {
            // The starting number of a shard whose records have all expired is that of the next.
            let end = last + u64::from(!is_after);
            let Some(sequence) = parse_sequence_number(shard, number).filter(|it| *it <= end)
            else {
                return Err(Error::validation(format!(
                    "Invalid SequenceNumber for the shard: {number}"
                )));
            };
            // A shard's starting number precedes its first record.
            let next = (sequence + u64::from(is_after)).max(1);
            if next <= last && read_from(next).await?.first().is_none_or(|it| it.sequence != next) {
                return Err(trimmed());
            }
            Ok(next)
        }
        Start::Time { time_ms } => {
            // A binary search. The start only moves past records that have not been trimmed.
            let (mut start, mut end) = (OLDEST, last + 1);
            while start < end {
                let middle = start.midpoint(end);
                match read_from(middle).await?.first() {
                    Some(record) if record.created_ms < time_ms => {
                        start = record.sequence.max(middle) + 1
                    }
                    _ => end = middle,
                }
            }
            Ok(start)
        }
    }
}

pub(crate) async fn get_shard_iterator(
    session: &Session<'_>,
    input: &Object<'_>,
) -> Result<Vec<u8>> {
    let request = Parameters::read(input, Request::read)?;
    let (Request { stream_arn, shard_id, .. }, issued_ms) = (&request, session.now_ms());
    let start = request.start(issued_ms)?;
    let definition = find(session, stream_arn).await?;
    let shard = parse_shard_id(definition.stream, shard_id)?;
    let next = seek(session, &definition, shard, start).await?;
    let iterator = ShardIterator { stream_arn, shard_id, next, issued_ms };
    let mut output = Output::new();
    output.name("ShardIterator").value(iterator.to_string());
    Ok(output.finish())
}
