//! Converts between the operations of the history and gRPC messages.

use super::history::{
    Consistency, Entry, Expectation, Id, Key, Outcome, Partition, Request, Step, Value,
};
use crate::clients::{VALUE_MARKER, padding};
use crate::cluster::Engine;
use crate::connection::{self, Response};
use bytes::Bytes;
use treering_client::proto::condition::Expected;
use treering_client::proto::step::{self, Action};
use treering_client::proto::{
    self, DeleteRequest, GetRequest, Level, PutRequest, ReadOptions, StepResult, TransactRequest,
    Verdict, WriteOptions,
};

/// Encodes one attempt. If `is_plain`, a lone get, put or delete is not sent as a transaction.
pub(super) fn encode(
    partition: Partition,
    request: &Request,
    is_plain: bool,
    options: WriteOptions,
) -> connection::Request {
    let (keyspace, key) = (Engine::Raft.name().to_owned(), partition.to_string().into());
    let (level, min_version) = match request.consistency {
        Consistency::Session(token) => (Level::One.into(), token),
        Consistency::Linearizable | Consistency::Final => (Level::Unspecified.into(), 0),
    };
    let timeout_ms = options.timeout_ms;
    let options = Some(WriteOptions { level, ..options });
    match (is_plain, &request.conditions[..], &request.steps[..]) {
        (true, [], [Step::Get(sort)]) => {
            let options = ReadOptions { level, timeout_ms, min_version, ..ReadOptions::default() };
            let (sort, options) = (encode_key(*sort), Some(options));
            connection::Request::Get(GetRequest { keyspace, key, sort, options })
        }
        (true, [], [Step::Put(sort, value)]) => {
            let (sort, value) = (encode_key(*sort), encode_value(partition, *value));
            let put = PutRequest { keyspace, key, sort, value, options, ..PutRequest::default() };
            connection::Request::Put(put)
        }
        (true, [], [Step::Delete(sort)]) => {
            let (sort, context) = (encode_key(*sort), None);
            connection::Request::Delete(DeleteRequest { keyspace, key, sort, context, options })
        }
        (_, conditions, steps) => connection::Request::Transact(TransactRequest {
            keyspace,
            key,
            conditions: conditions.iter().map(|it| encode_condition(partition, *it)).collect(),
            steps: steps.iter().map(|it| encode_step(partition, *it)).collect(),
            options,
            min_version,
        }),
    }
}

fn encode_condition(partition: Partition, condition: (Key, Expectation)) -> proto::Condition {
    let expected = match condition.1 {
        Expectation::Absent => Expected::Exists(false),
        Expectation::Present => Expected::Exists(true),
        Expectation::Version(version) => Expected::Version(version),
        Expectation::Value(value) => Expected::Value(encode_value(partition, value)),
    };
    proto::Condition { sort: encode_key(condition.0), expected: Some(expected) }
}

fn encode_step(partition: Partition, step: Step) -> proto::Step {
    let (key, action) = match step {
        Step::Get(key) => (key, Action::Get(step::Get {})),
        Step::Put(key, value) => {
            (key, Action::Put(step::Put { value: encode_value(partition, value), ttl_ms: 0 }))
        }
        Step::Delete(key) => (key, Action::Delete(step::Delete {})),
        Step::Increment(key, delta) => {
            (key, Action::Increment(step::Increment { delta, ttl_ms: 0 }))
        }
    };
    proto::Step { sort: encode_key(key), action: Some(action) }
}

pub(super) fn encode_key(key: Key) -> Bytes {
    match key {
        Key::Data(number) => format!("data-{number}").into(),
        Key::Marker(id) => format!("marker-{id}").into(),
    }
}

fn encode_value(partition: Partition, value: Value) -> Bytes {
    match value {
        Value::Number(number) => number.to_string().into(),
        Value::Of(id) => {
            format!("{VALUE_MARKER} {partition} {id} {}", padding(partition.number, id)).into()
        }
        Value::Garbage => Bytes::new(),
    }
}

pub(super) fn decode(partition: Partition, response: Response) -> Outcome {
    let entries = |results: &[StepResult]| -> Vec<_> {
        results.iter().map(|it| Some(decode_entry(partition, it.value.as_ref()?))).collect()
    };
    match response {
        Response::Found(found) => {
            // Siblings become surplus results, which the checker rejects.
            let mut results: Vec<_> =
                found.values.iter().map(|it| Some(decode_entry(partition, it))).collect();
            results.resize(results.len().max(1), None);
            Outcome::Committed { results, version: found.tablet_version }
        }
        Response::Written(it) => Outcome::Committed { results: vec![None], version: it.version },
        Response::Transacted(it) if it.verdict() == Verdict::Committed => {
            Outcome::Committed { results: entries(&it.results), version: it.version }
        }
        // No other verdict is legal here. It would have no `current`, which the checker rejects.
        Response::Transacted(it) => Outcome::ConditionFailed {
            index: it.failed_index as usize,
            current: entries(&it.current),
            version: it.version,
        },
    }
}

pub(super) fn decode_entry(partition: Partition, stored: &proto::Value) -> Entry {
    let text = String::from_utf8_lossy(&stored.value);
    let id = text.split(' ').nth(2).and_then(|id| id.parse::<Id>().ok());
    let value = id.map(Value::Of).or_else(|| text.parse().ok().map(Value::Number));
    let value = value.filter(|value| encode_value(partition, *value) == stored.value);
    Entry { value: value.unwrap_or(Value::Garbage), version: stored.version }
}
