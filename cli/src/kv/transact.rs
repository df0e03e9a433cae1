//! Sends a transaction with retries, and reports its verdict.

use super::{KvOptions, explain_unimplemented};
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::connection::Effect;
use bytes::Bytes;
use serde_json::json;
use std::time::Duration;
use treering_client::proto::condition::Expected;
use treering_client::proto::{
    Condition, Step, StepResult, TransactRequest, TransactResponse, Verdict,
};
use treering_client::unstable::{WriteAttempts, reason};
use treering_client::wire::kv_client;

/// A transaction whose outcome is unknown is sent at most this many times.
const ATTEMPT_COUNT_MAX: u32 = 3;
/// The pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Runs a transaction on the partition `key`, and fails unless it commits. With `--json`, it also
/// prints the response.
pub(super) async fn commit(
    common: &KvOptions,
    key: Bytes,
    conditions: Vec<Condition>,
    steps: Vec<Step>,
    min_version: u64,
) -> Result<TransactResponse> {
    let (keyspace, options) = (common.keyspace.clone(), Some(common.write_options()?));
    let request = TransactRequest { keyspace, key, conditions, steps, options, min_version };
    let response = send(common, &request).await?;
    if common.target.json {
        output::print_json(&to_json(common, &response))?;
    }
    let index = response.failed_index as usize;
    let name =
        |sort: Option<&Bytes>| common.display_key(&request.key, sort.map_or(&[], |it| &it[..]));
    let counter = || name(request.steps.get(index).map(|step| &step.sort));
    let (exit, cause) = match response.verdict() {
        Verdict::Committed => return Ok(response),
        Verdict::ConditionFailed => {
            let condition = request.conditions.get(index);
            let key = name(condition.map(|it| &it.sort));
            let current = response.current.get(index).and_then(|it| it.value.as_ref());
            let state = describe_mismatch(
                condition.and_then(|it| it.expected.as_ref()),
                current.map(|it| it.version),
            );
            let subject = match request.conditions.len() {
                1 => "the condition".to_owned(),
                _ => format!("condition {}", index + 1),
            };
            (Exit::ConditionFailed, format!("{subject} does not hold: key \"{key}\" {state}"))
        }
        Verdict::NotACounter => {
            let key = counter();
            (Exit::Failed, format!("the value of key \"{key}\" is not a 64-bit decimal integer"))
        }
        Verdict::Overflow => {
            (Exit::Failed, format!("the counter \"{}\" would overflow 64 bits", counter()))
        }
        Verdict::Unspecified => (Exit::Failed, "the node returned an unknown verdict".to_owned()),
    };
    Err(exit.with_message(format!("{cause}; nothing was written")))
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

/// Sends the request, and repeats it with the same operation ID while its outcome is unknown.
async fn send(common: &KvOptions, request: &TransactRequest) -> Result<TransactResponse> {
    let effect = if request.has_writes() { Effect::Write } else { Effect::Read };
    let mut attempts = WriteAttempts::default();
    let mut send = async |channel, mut request: tonic::Request<TransactRequest>| {
        if effect == Effect::Write {
            request.get_mut().options.get_or_insert_default().age_ms = attempts.begin();
        }
        let response = kv_client(channel).transact(request).await.map_err(explain_unimplemented);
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

fn to_json(common: &KvOptions, response: &TransactResponse) -> serde_json::Value {
    let values = |results: &[StepResult]| -> serde_json::Value {
        results.iter().map(|it| it.value.as_ref().map(|value| common.value_fields(value))).collect()
    };
    let verdict = response.verdict().as_str_name().trim_start_matches("VERDICT_").to_lowercase();
    let mut document = json!({ "verdict": verdict, "tablet_version": response.version });
    if response.verdict() == Verdict::Committed {
        // A failure has none, so that a script cannot mistake another client's version for its own.
        document["version"] = response.version.into();
        document["results"] = values(&response.results);
    } else {
        document["failed_index"] = response.failed_index.into();
        document["current"] = values(&response.current);
    }
    document
}
