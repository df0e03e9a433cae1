//! Imports and exports without a cluster, for the fuzz targets.

use super::Format;
use super::encode::Encoder;
use super::escape::Escaping;
use super::input::{self, Entries, InputOptions};
use crate::base::text::is_unprintable;
use clap::Parser;
use std::cell::RefCell;
use std::io::Read;
use treering_client::proto::{Value, scan_response::Entry};

/// The flags of `treering import` that describe its input.
#[derive(Debug, Parser)]
pub struct ImportFlags {
    #[arg(long)]
    format: Format,
    #[command(flatten)]
    options: InputOptions,
}

impl ImportFlags {
    /// Parses flags that are separated by spaces. Panics if they are invalid.
    pub fn new(flags: &str) -> ImportFlags {
        let arguments = ["import"].into_iter().chain(flags.split_whitespace());
        ImportFlags::try_parse_from(arguments).expect("the flags are valid")
    }
}

/// The result of reading an input to its end or first error.
#[derive(Debug, PartialEq)]
pub struct Imported {
    /// The entries, as a scan would return them after the import.
    pub entries: Vec<Entry>,
    /// The notices and the summary of skipped rows.
    pub notices: Vec<String>,
    /// The line and the message of the error.
    pub error: Option<(u64, String)>,
}

/// Reads the input of an import at the time `now_ms`.
///
/// # Panics
/// If a message could send control characters to a terminal.
pub fn import(source: Box<dyn Read>, flags: &ImportFlags, now_ms: u64) -> Imported {
    let (notices, mut entries) = (RefCell::new(Vec::new()), Vec::new());
    let notify = |notice: &str| notices.borrow_mut().push(notice.to_owned());
    let input = Entries::open(source, flags.format, flags.options.clone(), &notify);
    let result = input.and_then(|mut input| {
        while let Some(entry) = input.next(now_ms)? {
            entries.push(as_scanned(entry, now_ms));
        }
        notices.borrow_mut().extend(input.tallies().describe());
        Ok(())
    });
    let (notices, error) = (notices.take(), result.err().map(|it| (it.line, it.message)));
    for message in notices.iter().chain(error.iter().map(|(_, message)| message)) {
        assert!(!message.contains(is_unprintable), "{message:?}");
    }
    Imported { entries, notices, error }
}

fn as_scanned(entry: input::Entry, now_ms: u64) -> Entry {
    let values = entry.values.into_iter().rev().map(|value| Value {
        value: value.bytes,
        expires_ms: if value.ttl_ms > 0 {
            now_ms.saturating_add(value.ttl_ms)
        } else {
            value.expires_ms
        },
        ..Value::default()
    });
    Entry { key: entry.key, sort: entry.sort, values: values.collect(), ..Entry::default() }
}

/// Returns the export of `entries`: CSV with this delimiter, or JSON Lines if there is none.
pub fn export(
    entries: &[Entry],
    delimiter: Option<u8>,
    is_for_spreadsheet: bool,
    is_for_terminal: bool,
) -> Vec<u8> {
    let escaping = Escaping { is_for_spreadsheet, is_for_terminal };
    let encoder =
        delimiter.map_or(Encoder::Jsonl, |delimiter| Encoder::Csv { delimiter, escaping });
    let mut output = Vec::new();
    encoder.put_header(&mut output);
    entries.iter().for_each(|entry| encoder.put_entry(entry, &mut output));
    output
}
