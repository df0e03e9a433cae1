//! `treering batch`.

use super::json::Json;
use super::{INPUT_BYTES_MAX, KvOptions, explain_unimplemented, read_input};
use crate::base::exit::{Exit, Result};
use crate::base::limits::ENTRY_COUNT_MAX;
use crate::base::output;
use crate::connection::Effect;
use crate::connection::writes::{Write, begin, record};
use serde::Deserialize;
use serde_json::json;
use std::collections::HashMap;
use std::time::Duration;
use tonic::{Request, Response};
use treering_client::proto::{Mutation, WriteOptions, WriteRequest};
use treering_client::wire::kv_client;

/// A write is sent at most this many times.
const ATTEMPT_COUNT_MAX: u32 = 4;
/// The pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The arguments of `treering batch`.
#[derive(clap::Args, Debug)]
pub(crate) struct Batch {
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

impl Batch {
    pub(super) async fn run(self) -> Result<()> {
        let options = self.common.write_options()?;
        let mut writes = self.parse(&read_input()?, options)?;
        for attempt in 0..ATTEMPT_COUNT_MAX {
            if !writes.iter().any(Write::is_pending) {
                break;
            }
            let send = async |channel, request: Request<()>| {
                let request = request.map(|()| begin(&mut writes, &self.common.keyspace, false));
                let result = kv_client(channel).batch_write(request).await;
                record(&mut writes, result.map(Response::into_inner).map_err(explain_unimplemented))
            };
            if attempt > 0 {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            match self.common.target.call(Effect::Write, (), send).await {
                Err(error) if attempt == 0 && error.exit != Exit::UnknownOutcome => {
                    return Err(error);
                }
                // Each write has its own outcome from here on.
                _ => {}
            }
        }
        self.report(&writes)
    }

    /// Returns the writes. The index of each is the number of its line.
    fn parse(&self, input: &[u8], options: WriteOptions) -> Result<Vec<Write>> {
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
            let operation = options.operation + writes.len() as u64;
            let options = Some(WriteOptions { operation, ..options });
            writes.push(Write::new(line, WriteRequest { options, ..request }));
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

    /// Prints the outcomes, and fails unless every write was acknowledged.
    fn report(&self, writes: &[Write]) -> Result<()> {
        for write @ Write { index: line, .. } in writes {
            let (outcome, version, error) = match &write.outcome {
                Ok(receipt) => ("written", receipt.version, None),
                Err(error) if write.is_uncertain() => ("unknown", 0, Some(&error.message)),
                Err(error) => ("failed", 0, Some(&error.message)),
            };
            match (self.common.target.json, error) {
                (true, _) => {
                    let mut document = json!({ "line": line, "outcome": outcome, "error": error });
                    if version != 0 {
                        document["version"] = version.into();
                    }
                    output::print_json(&document)
                }
                (false, None) => output::print_line(&format!("line {line}: {outcome}")),
                (false, Some(error)) => {
                    output::print_line(&format!("line {line}: {outcome}: {error}"))
                }
            }?;
        }
        let failed: Vec<&Write> = writes.iter().filter(|write| write.outcome.is_err()).collect();
        let exit = match &failed[..] {
            [] => return Ok(()),
            _ if failed.iter().any(|write| write.is_uncertain()) => Exit::UnknownOutcome,
            _ if failed.iter().all(|write| write.is_pending()) => Exit::Unavailable,
            _ => Exit::Failed,
        };
        let (count, total) = (failed.len(), writes.len());
        Err(exit.with_message(format!("{count} of {total} writes were not acknowledged")))
    }
}
