//! Sends single attempts to the DynamoDB port of a machine, each on a new connection.

use crate::connection::exchange;
use crate::network::{DYNAMODB_PORT, address};
use crate::security::signature_headers;
use serde_json::Value;
use std::time::Duration;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const STREAM_OPERATIONS: [&str; 3] = ["DescribeStream", "GetShardIterator", "GetRecords"];

#[derive(Debug)]
pub(super) enum Failure {
    /// The attempt had no effect. Holds the body of the response.
    Rejected(String),
    /// The attempt may have been applied.
    Unknown(String),
}

impl From<Failure> for String {
    fn from((Failure::Rejected(text) | Failure::Unknown(text)): Failure) -> String {
        text
    }
}

/// Sends one attempt. Like an SDK, the caller passes the same `invocation` with each retry.
pub(super) async fn call(
    machine: usize,
    operation: &str,
    body: &Value,
    invocation: Option<usize>,
) -> Result<Value, Failure> {
    let (host, body) = (format!("{}:{DYNAMODB_PORT}", address(machine)), body.to_string());
    let service = if STREAM_OPERATIONS.contains(&operation) { "Streams" } else { "" };
    let invocation = invocation.map_or(String::new(), |id| {
        format!("amz-sdk-invocation-id: 00000000-0000-4000-8000-{id:012}\r\n")
    });
    let target = format!("DynamoDB{service}_20120810.{operation}");
    let signature = signature_headers(&host, &target, &body);
    let request = format!(
        "POST / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n{invocation}{signature}\
         x-amz-target: {target}\r\n\
         content-type: application/x-amz-json-1.0\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let result = tokio::time::timeout(RESPONSE_TIMEOUT, exchange(machine, DYNAMODB_PORT, &request));
    let result = result.await.unwrap_or_else(|it| Err(it.into()));
    let response = result.map_err(|it| Failure::Unknown(it.to_string()))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    match (head.split(' ').nth(1), serde_json::from_str(body)) {
        (Some("200"), Ok(output)) => Ok(output),
        (Some(status), Ok(_)) if status.starts_with('4') => Err(Failure::Rejected(body.into())),
        (status, _) => Err(Failure::Unknown(format!("{} {body}", status.unwrap_or("closed")))),
    }
}
