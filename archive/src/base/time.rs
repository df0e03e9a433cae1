//! Times, which are milliseconds since the Unix epoch. A *version* counts microseconds.

use chrono::{DateTime, SecondsFormat};

/// Versions that are further ahead of the time make restores miss recent writes.
pub(crate) const AHEAD_MS_MAX: u64 = 5000;
/// A chain that is further ahead of the time ends, instead of waiting for it.
pub(crate) const SETBACK_MS_MAX: u64 = 60_000;

pub(crate) fn version_of(time_ms: u64) -> u64 {
    time_ms.saturating_mul(1000)
}

/// Formats a time as in RFC 3339, in UTC.
pub fn format_time(time_ms: u64) -> String {
    match i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis) {
        Some(time) => time.to_rfc3339_opts(SecondsFormat::AutoSi, true),
        None => format!("{time_ms} ms after 1970"),
    }
}
