//! Sends a transaction with retries, and reports its verdict.

use super::{KvOptions, explain_unimplemented};
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::base::text::escape;
use crate::connection::Effect;
use bytes::Bytes;
use serde_json::json;
use std::time::Duration;
use tonic::{Code, Status};
use treering_client::proto::condition::{Expected, Range};
use treering_client::proto::step::Action;
use treering_client::proto::{
    Condition, Step, StepResult, TransactRequest, TransactResponse, Value, Verdict,
};
use treering_client::unstable::{ConflictBackoff, WriteAttempts, reason};
use treering_client::wire::kv_client;

/// A transaction whose outcome is unknown is sent at most this many times.
const ATTEMPT_COUNT_MAX: u32 = 3;
/// The pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A transaction that the cluster aborts is retried for about this long.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a transaction, and fails unless it commits. The partition `key` is empty if each condition
/// and step has its own. With `--json`, it also prints the response.
pub(super) async fn commit(
    common: &KvOptions,
    key: Bytes,
    conditions: Vec<Condition>,
    steps: Vec<Step>,
    min_version: u64,
) -> Result<TransactResponse> {
    let (keyspace, options) = (common.keyspace.clone(), None);
    let mut request = TransactRequest { keyspace, key, conditions, steps, options, min_version };
    let mut backoff = ConflictBackoff::new(CONFLICT_TIMEOUT);
    let response = loop {
        // A verdict is final for its operation ID, so each round gets a new one.
        request.options = Some(common.write_options()?);
        let response = send(common, &request).await?;
        let Some(delay) = backoff.next_delay(response.verdict()) else { break response };
        tokio::time::sleep(delay).await;
    };
    if common.target.json {
        output::print_json(&to_json(common, &request.steps, &response))?;
    }
    let index = response.failed_index as usize;
    let name = |keyspace: &str, key: &Bytes, sort: &Bytes| {
        let key = common.display_key(if key.is_empty() { &request.key } else { key }, sort);
        match keyspace {
            "" => format!("\"{key}\""),
            _ => format!("\"{key}\" of keyspace \"{}\"", escape(keyspace)),
        }
    };
    let step = request.steps.get(index);
    let counter = || step.map_or_else(String::new, |it| name(&it.keyspace, &it.key, &it.sort));
    let (exit, cause) = match response.verdict() {
        Verdict::Committed => return Ok(response),
        Verdict::ConditionFailed => {
            let condition = request.conditions.get(index);
            let key =
                condition.map_or_else(String::new, |it| name(&it.keyspace, &it.key, &it.sort));
            let current = response.current.get(index).and_then(|it| it.value.as_ref());
            let state = match condition.and_then(|it| it.expected.as_ref()) {
                Some(Expected::Range(range)) => describe_count(*range, current),
                expected => describe_mismatch(expected, current.map(|it| it.version)),
            };
            let subject = match request.conditions.len() {
                1 => "the condition".to_owned(),
                _ => format!("condition {}", index + 1),
            };
            (Exit::ConditionFailed, format!("{subject} does not hold: key {key} {state}"))
        }
        Verdict::NotACounter => {
            let key = counter();
            (Exit::Failed, format!("the value of key {key} is not a 64-bit decimal integer"))
        }
        Verdict::Overflow => {
            (Exit::Failed, format!("the counter {} would overflow 64 bits", counter()))
        }
        Verdict::Conflict => {
            (Exit::Unavailable, "other transactions kept the entries locked".to_owned())
        }
        Verdict::Unavailable => {
            (Exit::Unavailable, "one of the partitions did not respond in time".to_owned())
        }
        Verdict::Unspecified => (Exit::Failed, "the node returned an unknown verdict".to_owned()),
    };
    Err(exit.with_message(format!("{cause}; nothing was written")))
}

/// Describes why the `current` value is not a counter within `range`.
fn describe_count(range: Range, current: Option<&Value>) -> String {
    let count = current.map_or(Some(0), |it| str::from_utf8(&it.value).ok()?.parse::<i64>().ok());
    let verb = if current.is_some() { "is" } else { "has no value and counts as" };
    match (count, range.at_least, range.at_most) {
        (Some(count), Some(min), _) if count < min => format!("{verb} {count}, less than {min}"),
        (Some(count), _, Some(max)) if count > max => format!("{verb} {count}, more than {max}"),
        _ => "has a value that is not a 64-bit decimal integer".to_owned(),
    }
}

/// Describes how an entry differs from the `expected` state. `version` is that of its value.
fn describe_mismatch(expected: Option<&Expected>, version: Option<u64>) -> String {
    match (expected, version) {
        (_, None) => "has no value".to_owned(),
        (Some(Expected::Version(expected)), Some(version)) => {
            format!("has version {version}, which differs from the expected version {expected}")
        }
        (Some(Expected::Value(_)), Some(version)) => {
            format!("has a value that differs from the expected one (its version is {version})")
        }
        (_, Some(version)) => format!("already has a value with version {version}"),
    }
}

/// Explains an error of an earlier version. 0.2.0 ignores the fields that it does not know, and
/// then misses a key, a test or an action, which the commands always set.
fn explain_old_node(request: &TransactRequest, status: Status) -> Status {
    let has_own_keys = request.key.is_empty() && !request.first_partition().1.is_empty();
    let has_missed_field = status.message().contains(" must set ")
        || has_own_keys && status.message().contains("must not be empty");
    match status.code() {
        Code::InvalidArgument if has_missed_field => Status::invalid_argument(
            "this transaction requires every node to run a version later than 0.2.0; upgrade them",
        ),
        _ => explain_unimplemented(status),
    }
}

/// Sends the request, and repeats it with the same operation ID while its outcome is unknown.
async fn send(common: &KvOptions, request: &TransactRequest) -> Result<TransactResponse> {
    let effect = if request.has_writes() { Effect::Write } else { Effect::Read };
    let explain = |status| explain_old_node(request, status);
    let mut attempts = WriteAttempts::default();
    let mut send = async |channel, mut request: tonic::Request<TransactRequest>| {
        if effect == Effect::Write {
            request.get_mut().options.get_or_insert_default().age_ms = attempts.begin();
        }
        let response = kv_client(channel).transact(request).await.map_err(explain);
        response.map(tonic::Response::into_inner).inspect_err(|it| attempts.on_error(reason(it)))
    };
    let unknown = match common.target.call(effect, request.clone(), &mut send).await {
        Err(error) if error.exit == Exit::UnknownOutcome => error,
        result => return result,
    };
    for _ in 1..ATTEMPT_COUNT_MAX {
        tokio::time::sleep(RETRY_DELAY).await;
        // A failed retry does not decide the outcome of the first attempt.
        if let Ok(response) = common.target.call(effect, request.clone(), &mut send).await {
            return Ok(response);
        }
    }
    Err(unknown)
}

fn to_json(common: &KvOptions, steps: &[Step], response: &TransactResponse) -> serde_json::Value {
    let values = |results: &[StepResult]| -> serde_json::Value {
        results.iter().map(|it| it.value.as_ref().map(|value| common.value_fields(value))).collect()
    };
    let verdict = response.verdict().as_str_name().trim_start_matches("VERDICT_").to_lowercase();
    let mut document = json!({ "verdict": verdict, "tablet_version": response.version });
    if response.verdict() == Verdict::Committed {
        // A failure has none, so that a script cannot mistake another client's version for its own.
        document["version"] = response.version.into();
        document["results"] = values(&response.results);
        let results = document["results"].as_array_mut().into_iter().flatten();
        for (step, result) in steps.iter().zip(results) {
            // A touch does not read the value, which would otherwise appear to be empty.
            if let (Some(Action::Touch(_)), Some(fields)) = (&step.action, result.as_object_mut()) {
                fields.retain(|name, _| !name.starts_with("value"));
            }
        }
    } else if !matches!(response.verdict(), Verdict::Conflict | Verdict::Unavailable) {
        document["failed_index"] = response.failed_index.into();
        document["current"] = values(&response.current);
    }
    document
}
