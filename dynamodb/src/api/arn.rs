//! The ARNs of tables and streams. Their region and account do not take part in finding either.

use crate::base::constraints::{Constraints, table_of_arn};
use crate::base::error::{Error, Result};
use chrono::{DateTime, NaiveDateTime};

/// The example account of AWS's documentation.
const ACCOUNT: &str = "123456789012";
const LABEL_FORMAT: &str = "%Y-%m-%dT%H:%M:%S%.3f";

pub(super) fn table(region: &str, name: &str) -> String {
    format!("arn:aws:dynamodb:{region}:{ACCOUNT}:table/{name}")
}

pub(super) fn stream(region: &str, table_name: &str, created_ms: u64) -> String {
    format!("{}/stream/{}", table(region, table_name), stream_label(created_ms))
}

pub(super) fn stream_label(created_ms: u64) -> String {
    let time = DateTime::from_timestamp_millis(created_ms as i64).unwrap_or_default();
    time.format(LABEL_FORMAT).to_string()
}

/// Returns the ARN for the id, the alias or the ARN of an encryption key.
pub(super) fn kms_key(region: &str, key: &str) -> String {
    if key.starts_with("arn:") {
        return key.to_owned();
    }
    let kind = if key.starts_with("alias/") { "" } else { "key/" };
    format!("arn:aws:kms:{region}:{ACCOUNT}:{kind}{key}")
}

pub(super) fn has_own_account(arn: &str) -> bool {
    arn.split(':').nth(4) == Some(ACCOUNT)
}

/// Returns the name in the ARN of a table.
pub(super) fn parse_table(arn: &str) -> Option<&str> {
    table_of_arn(arn).filter(|it| is_table_name(it))
}

/// Returns the table's name and the creation time in the ARN of a stream.
pub(super) fn parse_stream(arn: &str) -> Result<(&str, u64)> {
    let parsed = table_of_arn(arn).and_then(|resource| {
        let (name, label) = resource.split_once("/stream/").filter(|it| is_table_name(it.0))?;
        let time = NaiveDateTime::parse_from_str(label, LABEL_FORMAT).ok()?;
        Some((name, time.and_utc().timestamp_millis().try_into().ok()?))
    });
    parsed.ok_or_else(|| Error::validation("Invalid StreamArn"))
}

fn is_table_name(name: &str) -> bool {
    let mut constraints = Constraints::default();
    constraints.name("tableName", Some(name));
    constraints.finish().is_ok()
}
