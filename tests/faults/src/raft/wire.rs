//! Converts between the operations of the history and gRPC messages.

use super::history::{
    Consistency, Entry, Expectation, Id, Key, KeySet, Outcome, Request, Step, Value,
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

/// Encodes one attempt. If `is_plain`, a lone get, put or delete is not sent as a transaction, and
/// a transaction in one partition of several names it once instead of in each step.
pub(super) fn encode(
    set: KeySet,
    request: &Request,
    is_plain: bool,
    options: WriteOptions,
) -> connection::Request {
    let is_keyed = request.spans_partitions(set.workload) || set.workload.is_cross() && !is_plain;
    let own_key = |key| if is_keyed { partition_key(set, key) } else { Bytes::new() };
    let key = if is_keyed { Bytes::new() } else { partition_key(set, request.steps[0].key()) };
    let keyspace = Engine::Raft.name().to_owned();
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
            let (sort, value) = (encode_key(*sort), encode_value(set, *value));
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
            conditions: conditions
                .iter()
                .map(|it| encode_condition(set, own_key(it.0), *it))
                .collect(),
            steps: steps.iter().map(|it| encode_step(set, own_key(it.key()), *it)).collect(),
            options,
            min_version,
        }),
    }
}

fn encode_condition(set: KeySet, key: Bytes, condition: (Key, Expectation)) -> proto::Condition {
    let expected = match condition.1 {
        Expectation::Absent => Expected::Exists(false),
        Expectation::Present => Expected::Exists(true),
        Expectation::Version(version) => Expected::Version(version),
        Expectation::Value(value) => Expected::Value(encode_value(set, value)),
    };
    let (sort, expected) = (encode_key(condition.0), Some(expected));
    proto::Condition { key, sort, expected, keyspace: String::new() }
}

fn encode_step(set: KeySet, key: Bytes, step: Step) -> proto::Step {
    let action = match step {
        Step::Get(_) => Action::Get(step::Get {}),
        Step::Put(_, value) => {
            Action::Put(step::Put { value: encode_value(set, value), ttl_ms: 0 })
        }
        Step::Delete(_) => Action::Delete(step::Delete {}),
        Step::Increment(_, delta) => Action::Increment(step::Increment { delta, ttl_ms: 0 }),
    };
    proto::Step { key, sort: encode_key(step.key()), action: Some(action), keyspace: String::new() }
}

/// A partition key and a sort key.
pub(super) type FullKey = (Bytes, Bytes);

pub(super) fn full_key(set: KeySet, key: Key) -> FullKey {
    (partition_key(set, key), encode_key(key))
}

fn partition_key(set: KeySet, key: Key) -> Bytes {
    match set.workload.is_cross() {
        true => format!("{set}-{}", key.partition()).into(),
        false => set.to_string().into(),
    }
}

fn encode_key(key: Key) -> Bytes {
    match key {
        Key::Data(number) => format!("data-{number}").into(),
        Key::Marker(id) => format!("marker-{id}").into(),
    }
}

fn encode_value(set: KeySet, value: Value) -> Bytes {
    match value {
        Value::Number(number) => number.to_string().into(),
        Value::Of(id) => format!("{VALUE_MARKER} {set} {id} {}", padding(set.number, id)).into(),
        Value::Garbage => Bytes::new(),
    }
}

pub(super) fn decode(set: KeySet, request: &Request, response: Response) -> Outcome {
    let entries = |results: &[StepResult]| -> Vec<_> {
        results.iter().map(|it| Some(decode_entry(set, it.value.as_ref()?))).collect()
    };
    match response {
        Response::Found(found) => {
            // Siblings become surplus results, which the checker rejects.
            let mut results: Vec<_> =
                found.values.iter().map(|it| Some(decode_entry(set, it))).collect();
            results.resize(results.len().max(1), None);
            Outcome::Committed { results, version: found.tablet_version }
        }
        Response::Written(it) => Outcome::Committed { results: vec![None], version: it.version },
        Response::Transacted(it) if it.verdict() == Verdict::Committed => {
            Outcome::Committed { results: entries(&it.results), version: it.version }
        }
        // These verdicts are final, so they also cover earlier attempts with an unknown outcome.
        Response::Transacted(it)
            if matches!(it.verdict(), Verdict::Conflict | Verdict::Unavailable)
                && request.spans_partitions(set.workload) =>
        {
            Outcome::Rejected
        }
        // No other verdict is legal here. It would have no `current`, which the checker rejects.
        Response::Transacted(it) => Outcome::ConditionFailed {
            index: it.failed_index as usize,
            current: entries(&it.current),
            version: it.version,
        },
    }
}

pub(super) fn decode_entry(set: KeySet, stored: &proto::Value) -> Entry {
    let text = String::from_utf8_lossy(&stored.value);
    let id = text.split(' ').nth(2).and_then(|id| id.parse::<Id>().ok());
    let value = id.map(Value::Of).or_else(|| text.parse().ok().map(Value::Number));
    let value = value.filter(|value| encode_value(set, *value) == stored.value);
    Entry { value: value.unwrap_or(Value::Garbage), version: stored.version }
}
