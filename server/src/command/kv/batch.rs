//! `treering batch`.

use super::json::Json;
use super::{INPUT_BYTES_MAX, KvOptions, client, explain_unimplemented, read_input};
use crate::base::clock::Clock;
use crate::base::wire::v1::batch_write_response::outcome::Outcome;
use crate::base::wire::v1::{
    BatchWriteRequest, BatchWriteResponse, Error, ErrorReason, Mutation, WriteOptions, WriteRequest,
};
use crate::command::exit::{Exit, Result};
use crate::command::output;
use crate::command::target::Effect;
use serde::Deserialize;
use serde_json::json;
use std::collections::HashMap;
use std::time::Duration;
use treering_replication::bulk::{Attempts, batch_operation};
use treering_replication::engine::ENTRY_COUNT_MAX;
use treering_replication::version::OperationId;

/// A write is sent at most this many times.
const ATTEMPT_COUNT_MAX: u32 = 4;
/// The pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The arguments of `treering batch`.
#[derive(clap::Args, Debug)]
pub(in crate::command) struct Batch {
    #[command(flatten)]
    common: KvOptions,
}

/// One line of the input.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    key: String,
    sort: Option<String>,
    value: Option<String>,
    #[serde(default)]
    delete: bool,
    ttl: Option<u32>,
}

/// A write of the batch, and its outcome so far.
struct Write {
    line: usize,
    request: WriteRequest,
    attempts: Attempts,
    /// The last error, or `None` once the write is acknowledged.
    error: Option<Error>,
    /// The version of an acknowledged write in a raft keyspace, or 0.
    version: u64,
}

impl Write {
    fn is_pending(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.retry_after_ms > 0)
    }

    fn outcome(&self) -> &'static str {
        match &self.error {
            None => "written",
            Some(_) if self.attempts.is_uncertain() => "unknown",
            Some(_) => "failed",
        }
    }
}

/// Returns the error of a write that has no response, and may be retried.
fn no_response(message: &str) -> Error {
    Error { message: message.to_owned(), retry_after_ms: 1, ..Error::default() }
}

impl Batch {
    pub(super) async fn run(self) -> Result<()> {
        let (clock, options) = (Clock::start(), self.common.write_options()?);
        let mut writes = self.parse(&read_input()?, OperationId(options.operation))?;
        for attempt in 0..ATTEMPT_COUNT_MAX {
            let mut pending: Vec<&mut Write> =
                writes.iter_mut().filter(|it| it.is_pending()).collect();
            if pending.is_empty() {
                break;
            }
            if attempt > 0 {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            match self.send(&mut pending, options, clock).await {
                Ok(response) => record_outcomes(pending, response),
                Err(error) if error.exit == Exit::UnknownOutcome => {
                    pending.into_iter().for_each(|it| it.error = Some(no_response(&error.message)));
                }
                Err(error) if attempt == 0 => return Err(error),
                Err(_) => pending.into_iter().for_each(|write| write.attempts.on_rejected()),
            }
        }
        self.report(&writes)
    }

    fn parse(&self, input: &[u8], batch: OperationId) -> Result<Vec<Write>> {
        let too_large = |limit: String| {
            Exit::Failed.with_message(format!(
                "the batch exceeds {limit}; split the input, or use `treering import` for puts"
            ))
        };
        if input.len() > INPUT_BYTES_MAX {
            return Err(too_large(format!("{} MiB", INPUT_BYTES_MAX >> 20)));
        }
        let input = input.strip_prefix("\u{feff}".as_bytes()).unwrap_or(input);
        let (mut writes, mut lines) = (Vec::new(), HashMap::new());
        for (text, line) in input.split(|byte| *byte == b'\n').zip(1..) {
            if text.trim_ascii().is_empty() {
                continue;
            }
            if writes.len() == ENTRY_COUNT_MAX {
                return Err(too_large(format!("{ENTRY_COUNT_MAX} writes")));
            }
            let invalid = |cause| {
                Exit::Failed.with_message(format!("line {line}: {cause}. Nothing was written"))
            };
            let request = self.parse_row(text).map_err(|error| invalid(error.message))?;
            let key = (request.key.clone(), request.mutations[0].sort.clone());
            if let Some(first) = lines.insert(key, line) {
                return Err(invalid(format!(
                    "line {first} has the same key, and a batch has no order; remove one"
                )));
            }
            let attempts = Attempts::new(batch_operation(batch, writes.len()));
            let error = Some(no_response("no response"));
            writes.push(Write { line, request, attempts, error, version: 0 });
        }
        Ok(writes)
    }

    fn parse_row(&self, text: &[u8]) -> Result<WriteRequest> {
        let malformed = |cause: &str| {
            let cause = cause.replace(" at line 1 column ", " at column ");
            Exit::Failed.with_message(format!(
                r#"{cause}; each line must be one JSON object, such as {{"key":"k","value":"v"}}"#
            ))
        };
        let parse_error = |error: serde_json::Error| match error.is_data() {
            true => malformed(&error.to_string()),
            false => malformed(&format!("invalid JSON at column {}", error.column())),
        };
        // The parser would take the items of an array for the fields.
        if !text.trim_ascii_start().starts_with(b"{") {
            return Err(malformed("not an object"));
        }
        let row: Row = serde_json::from_slice(text).map_err(parse_error)?;
        // It also takes a null for an absent field.
        let json: Json = serde_json::from_slice(text).map_err(parse_error)?;
        json.into_object(&["key", "sort", "value", "delete", "ttl"])?;
        if row.delete == row.value.is_some() || row.ttl.is_some_and(|ttl| row.delete || ttl == 0) {
            return Err(Exit::Failed.with_message(
                r#"write either a "value", optionally with a "ttl" above 0, or "delete":true"#,
            ));
        }
        let common = &self.common;
        let mutation = Mutation {
            sort: common.decode_key("sort", row.sort.unwrap_or_default().into())?,
            value: row.value.map(|value| common.decode_value(Some(value.into()))).transpose()?,
            context: None,
            ttl_ms: row.ttl.map_or(0, |ttl| u64::from(ttl) * 1000),
        };
        let key = common.decode_key("key", row.key.into())?;
        Ok(WriteRequest { key, mutations: vec![mutation], ..WriteRequest::default() })
    }

    /// Sends one attempt of each write.
    async fn send(
        &self,
        writes: &mut [&mut Write],
        options: WriteOptions,
        clock: Clock,
    ) -> Result<BatchWriteResponse> {
        let now = clock.elapsed();
        let attempt = |write: &mut &mut Write| {
            let attempt = write.attempts.begin(now.as_millis() as u64);
            let (operation, age_ms) = (attempt.operation.0, attempt.age_ms.unwrap_or(0));
            let options = Some(WriteOptions { operation, age_ms, ..options });
            WriteRequest { options, ..write.request.clone() }
        };
        let (keyspace, writes) = (self.common.keyspace.clone(), writes.iter_mut().map(attempt));
        let request =
            BatchWriteRequest { keyspace, writes: writes.collect(), ..Default::default() };
        let send = async |channel, mut request: tonic::Request<BatchWriteRequest>| {
            // Finding a node can take seconds, and deduplication relies on the age of a retry.
            let delay_ms = (clock.elapsed() - now).as_millis() as u32;
            let options = request.get_mut().writes.iter_mut().filter_map(|it| it.options.as_mut());
            options.filter(|it| it.age_ms > 0).for_each(|it| it.age_ms += delay_ms);
            client(channel).batch_write(request).await.map_err(explain_unimplemented)
        };
        Ok(self.common.target.call(Effect::Write, request, send).await?.into_inner())
    }

    /// Prints the outcomes, and fails unless every write was acknowledged.
    fn report(&self, writes: &[Write]) -> Result<()> {
        for write in writes {
            let (line, outcome) = (write.line, write.outcome());
            let error = write.error.as_ref().map(|error| &error.message);
            match (self.common.target.json, error) {
                (true, _) => {
                    let mut document = json!({ "line": line, "outcome": outcome, "error": error });
                    if write.version != 0 {
                        document["version"] = write.version.into();
                    }
                    output::print_json(&document)
                }
                (false, None) => output::print_line(&format!("line {line}: {outcome}")),
                (false, Some(error)) => {
                    output::print_line(&format!("line {line}: {outcome}: {error}"))
                }
            }?;
        }
        let failed: Vec<&Write> = writes.iter().filter(|write| write.error.is_some()).collect();
        let exit = match &failed[..] {
            [] => return Ok(()),
            _ if failed.iter().any(|write| write.attempts.is_uncertain()) => Exit::UnknownOutcome,
            _ if failed.iter().all(|write| write.is_pending()) => Exit::Unavailable,
            _ => Exit::Failed,
        };
        let (count, total) = (failed.len(), writes.len());
        Err(exit.with_message(format!("{count} of {total} writes were not acknowledged")))
    }
}

fn record_outcomes(writes: Vec<&mut Write>, response: BatchWriteResponse) {
    use ErrorReason::{Forgotten, UnknownOutcome, Unspecified};
    for (write, outcome) in writes.into_iter().zip(response.outcomes) {
        match outcome.outcome {
            Some(Outcome::Written(receipt)) => {
                (write.error, write.version) = (None, receipt.version)
            }
            Some(Outcome::Error(error)) => {
                if !matches!(error.reason(), UnknownOutcome | Forgotten | Unspecified) {
                    write.attempts.on_rejected();
                }
                write.error = Some(error);
            }
            None => {}
        }
    }
}
