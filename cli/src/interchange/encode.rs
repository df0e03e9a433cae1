//! Formats entries as rows of JSON Lines or CSV.

use super::escape::Escaping;
use crate::base::text::{escape_json, is_unprintable};
use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::{DateTime, Datelike, SecondsFormat};
use csv::{QuoteStyle, WriterBuilder};
use treering_client::proto::scan_response::Entry;

const CSV_COLUMNS: [&str; 6] = ["key", "sort", "value", "expires", "sibling", "escaped"];
/// A JSON string has at most this many `\uNNNN` escapes, which keeps its line within the limit of
/// an import.
const JSON_ESCAPE_COUNT_MAX: usize = 1 << 20;

/// An output format with its options.
#[derive(Clone, Copy, Debug)]
pub(super) enum Encoder {
    Jsonl,
    Csv { delimiter: u8, escaping: Escaping },
}

impl Encoder {
    /// Appends the header, if the format has one.
    pub(super) fn put_header(self, output: &mut Vec<u8>) {
        if let Encoder::Csv { delimiter, .. } = self {
            put_csv_row(CSV_COLUMNS, delimiter, output);
        }
    }

    /// Appends one row per value. The oldest comes first, so an import recreates their order.
    pub(super) fn put_entry(self, entry: &Entry, output: &mut Vec<u8>) {
        for (index, value) in entry.values.iter().rev().enumerate() {
            let expires = format_expiry(value.expires_ms);
            let row = [&entry.key[..], &entry.sort, &value.value, expires.as_bytes()];
            match self {
                Encoder::Jsonl => put_json_row(row, index > 0, output),
                Encoder::Csv { delimiter, escaping } => {
                    let ([key, sort, value, expires], is_escaped) = escaping.apply(row, delimiter);
                    // Spreadsheets would translate "true" into the user's language.
                    let flag = |is_set| if is_set { "yes" } else { "" };
                    let cells = [&*key, &sort, &value, &expires, flag(index > 0), flag(is_escaped)];
                    put_csv_row(cells, delimiter, output);
                }
            }
        }
    }
}

/// Returns an RFC 3339 time, or milliseconds for a time after the year 9999, which that lacks.
fn format_expiry(expires_ms: u64) -> String {
    match i64::try_from(expires_ms).ok().and_then(DateTime::from_timestamp_millis) {
        _ if expires_ms == 0 => String::new(),
        Some(time) if time.year() <= 9999 => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        _ => expires_ms.to_string(),
    }
}

fn put_json_row(row: [&[u8]; 4], is_sibling: bool, output: &mut Vec<u8>) {
    let members = ["key", "sort", "value", "expires"].into_iter().zip(row);
    let members = members.filter(|(name, bytes)| *name == "value" || !bytes.is_empty());
    for (index, (name, bytes)) in members.enumerate() {
        output.push(if index == 0 { b'{' } else { b',' });
        put_json_member(name, bytes, output);
    }
    output.extend_from_slice(if is_sibling { b",\"sibling\":true}\n" } else { b"}\n" });
}

fn put_json_member(name: &str, bytes: &[u8], output: &mut Vec<u8>) {
    // Unlike `all`, a fold has no early exit, so it checks many bytes per instruction.
    if !bytes.iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~')) {
        return output.extend_from_slice(json_member(name, bytes).as_bytes());
    }
    for part in ["\"", name, "\":"] {
        output.extend_from_slice(part.as_bytes());
    }
    if memchr::memchr2(b'"', b'\\', bytes).is_none() {
        return [b"\"", bytes, b"\""].into_iter().for_each(|part| output.extend_from_slice(part));
    }
    let text = String::from_utf8_lossy(bytes);
    serde_json::to_writer(output, &text).expect("writing to memory cannot fail");
}

/// Returns the member for any bytes.
fn json_member(name: &str, bytes: &[u8]) -> String {
    let is_readable = |text: &&str| {
        !text.contains('\0') && text.matches(is_unprintable).nth(JSON_ESCAPE_COUNT_MAX).is_none()
    };
    match std::str::from_utf8(bytes).ok().filter(is_readable) {
        Some(text) => {
            format!(r#""{name}":{}"#, escape_json(&serde_json::Value::from(text).to_string()))
        }
        None => format!(r#""{name}_base64":"{}""#, BASE64_STANDARD.encode(bytes)),
    }
}

fn put_csv_row(cells: [&str; 6], delimiter: u8, output: &mut Vec<u8>) {
    // Some readers split at every common delimiter, or trim cells that are not in quotes.
    let is_fragile = |cell: &&str| {
        cell.trim() != *cell
            || cell.bytes().any(|byte| byte != delimiter && b",;\t".contains(&byte))
    };
    let style =
        if cells.iter().any(is_fragile) { QuoteStyle::Always } else { QuoteStyle::Necessary };
    put_csv_cells(cells, delimiter, style, output);
}

/// Appends a row of CSV.
pub(super) fn put_csv_cells(
    cells: impl IntoIterator<Item: AsRef<[u8]>>,
    delimiter: u8,
    style: QuoteStyle,
    output: &mut Vec<u8>,
) {
    let mut builder = WriterBuilder::new();
    builder.delimiter(delimiter).quote_style(style).buffer_capacity(1 << 10);
    // Dropping the writer flushes it.
    builder.from_writer(output).write_record(cells).expect("writing to memory cannot fail");
}
