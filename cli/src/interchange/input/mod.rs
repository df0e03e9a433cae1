//! Parses the input of an import into entries. It needs no cluster.
//!
//! `lines` decodes the text. `csv` and `json` split it into named fields, which `row` validates.
//! `layout` decides whether the value is one of them, or the whole row.
//! This module joins the rows of siblings into entries, and counts the rows that it skips.

mod array;
mod cells;
mod csv;
mod header;
mod json;
mod layout;
mod lines;
mod row;
mod table;
mod tallies;
#[cfg(test)]
mod tests;

pub(super) use row::Value;
pub(super) use tallies::Tallies;

use super::{Format, parse_delimiter};
use crate::base::limits::{SIBLING_COUNT_MAX, VALUE_BYTES_MAX};
use crate::base::text::escape;
use bytes::Bytes;
use lines::Lines;
use row::Row;
use std::collections::HashSet;
use std::hash::BuildHasher;
use std::io::Read;

/// The number of keys whose hashes are kept, in about 18 MiB, to report duplicates.
const TRACKED_KEY_COUNT_MAX: usize = 1_000_000;
/// Messages show at most this much of a value.
const EXCERPT_BYTES_MAX: usize = 60;

/// The options that describe the input.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct InputOptions {
    /// Skip the rows before this line, to continue an import that failed
    #[arg(long, value_name = "LINE", default_value_t = 1)]
    pub(super) from_line: u64,
    /// Column or JSON member with the partition key [default: key]
    #[arg(long, value_name = "NAME")]
    key_column: Option<String>,
    /// Column or JSON member with the sort key [default: sort, if present]
    #[arg(long, value_name = "NAME")]
    sort_column: Option<String>,
    /// Column or JSON member with the value [default: value]
    #[arg(long, value_name = "NAME")]
    value_column: Option<String>,
    /// Store each row as a JSON object. --key-column implies this, unless the rows have a value and
    /// nothing unknown
    #[arg(long, conflicts_with = "value_column")]
    table: bool,
    /// Ignore unknown columns and JSON members instead of failing
    #[arg(long)]
    ignore_unknown: bool,
    /// CSV: the delimiter, a punctuation character or `tab` [default: comma, semicolon or tab, as
    /// in the header]
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// CSV: what to do with spaces around a cell, outside quotes [default: trim if the header has a
    /// space after each delimiter, otherwise keep]
    #[arg(long, value_name = "ACTION")]
    spaces: Option<Spaces>,
    /// CSV: accept keys and values such as 1.7E+12, which a spreadsheet may have rounded
    #[arg(long)]
    allow_scientific: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
enum Spaces {
    Keep,
    Trim,
}

impl InputOptions {
    /// Returns the flags that apply only to CSV, and whether each is set.
    pub(super) fn csv_flags(&self) -> [(&'static str, bool); 3] {
        [
            ("--delimiter", self.delimiter.is_some()),
            ("--spaces", self.spaces.is_some()),
            ("--allow-scientific", self.allow_scientific),
        ]
    }
}

/// A problem in the input. The message states the cause and the remedy.
#[derive(Debug)]
pub(super) struct InputError {
    /// The first line of the row, counting from 1.
    pub(super) line: u64,
    pub(super) message: String,
}

impl InputError {
    fn new(line: u64, message: impl Into<String>) -> InputError {
        InputError { line, message: message.into() }
    }

    pub(super) fn of_read(line: u64, error: &std::io::Error) -> InputError {
        InputError::new(line, format!("cannot read the input: {error}"))
    }
}

type Result<T> = std::result::Result<T, InputError>;

/// Receives a message about each property of the input that was detected.
type Notify<'a> = &'a dyn Fn(&str);

/// Returns the start of `bytes` in quotes, for a message.
fn excerpt(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let ellipsis = if bytes.len() > EXCERPT_BYTES_MAX { "..." } else { "" };
    format!("`{}{ellipsis}`", escape(&bytes[..bytes.len().min(EXCERPT_BYTES_MAX)]))
}

/// A row and the sibling rows that follow it.
#[derive(Debug, serde::Deserialize, serde::Serialize)]
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) sort: Bytes,
    /// The values that have not expired, oldest first. There is at least one.
    pub(super) values: Vec<Value>,
    /// True if `--from-line` skipped the first rows, whose values must not be replaced.
    pub(super) is_continued: bool,
    pub(super) first_line: u64,
    pub(super) last_line: u64,
    /// The tallies of the input up to this entry.
    #[serde(skip)]
    pub(super) tallies: Tallies,
}

impl Entry {
    /// Returns the size of the keys and values.
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.sort.len() + self.value_bytes()
    }

    fn value_bytes(&self) -> usize {
        self.values.iter().map(|value| value.bytes.len()).sum()
    }

    /// Checks that `row` can be added as a sibling.
    fn check_sibling(&self, row: &Row) -> Result<()> {
        if (&row.key, &row.sort) != (&self.key, &self.sort) {
            return Err(misplaced_sibling(row));
        }
        let bytes = self.value_bytes() + row.value.bytes.len();
        if self.values.len() < SIBLING_COUNT_MAX && bytes <= VALUE_BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "the key {} exceeds the limit of {SIBLING_COUNT_MAX} siblings or {} MiB; remove some",
            excerpt(&row.key),
            VALUE_BYTES_MAX >> 20
        );
        Err(InputError::new(row.first_line, message))
    }
}

fn misplaced_sibling(row: &Row) -> InputError {
    let message = format!(
        "the row is marked as a sibling, but the row before it does not have its key {} and sort \
         key; move it there, or clear `sibling`",
        excerpt(&row.key)
    );
    InputError::new(row.first_line, message)
}

enum Rows<'a> {
    Csv(Box<csv::Reader>),
    Json(json::Reader<'a>),
}

/// The entries of an input, in order.
pub(super) struct Entries<'a> {
    rows: Rows<'a>,
    options: InputOptions,
    /// The result of the read that ended the previous entry.
    lookahead: Option<Result<Option<Row>>>,
    key_hashes: HashSet<u64>,
    tallies: Tallies,
}

impl<'a> Entries<'a> {
    /// Detects the encoding of `source`, and reads the header if the format has one.
    pub(super) fn open(
        source: Box<dyn Read>,
        format: Format,
        options: InputOptions,
        notify: Notify<'a>,
    ) -> Result<Entries<'a>> {
        let lines = Lines::open(source, notify)?;
        let rows = match format {
            Format::Csv => Rows::Csv(Box::new(csv::Reader::open(lines, &options, notify)?)),
            Format::Jsonl => Rows::Json(json::Reader::open(lines, &options, notify)?),
        };
        let (key_hashes, tallies) = Default::default();
        Ok(Entries { rows, options, lookahead: None, key_hashes, tallies })
    }

    pub(super) fn tallies(&self) -> Tallies {
        self.tallies
    }

    /// Returns the next entry with a value that is still live at `now_ms`, or `None` at the end. An
    /// error is returned only after all rows before it.
    pub(super) fn next(&mut self, now_ms: u64) -> Result<Option<Entry>> {
        loop {
            let is_first = self.lookahead.is_none();
            let row = self.lookahead.take().unwrap_or_else(|| self.read_row())?;
            let Some(mut row) = row else { return Ok(None) };
            if row.is_sibling && !(is_first && self.options.from_line > 1) {
                return Err(misplaced_sibling(&row));
            }
            let mut entry = Entry {
                key: row.key.clone(),
                sort: row.sort.clone(),
                values: Vec::new(),
                is_continued: row.is_sibling,
                first_line: row.first_line,
                last_line: row.last_line,
                tallies: self.tallies,
            };
            self.lookahead = Some(loop {
                entry.last_line = row.last_line;
                if (1..=now_ms).contains(&row.value.expires_ms) {
                    self.tallies.expired.add(row.first_line);
                } else {
                    match entry.values.is_empty() {
                        true => self.track_key(&row),
                        false => self.tallies.sibling.add(row.first_line),
                    }
                    entry.values.push(row.value);
                }
                entry.tallies = self.tallies;
                row = match self.read_row() {
                    Ok(Some(next)) if next.is_sibling => match entry.check_sibling(&next) {
                        Ok(()) => next,
                        Err(error) => break Err(error),
                    },
                    other => break other,
                };
            });
            if !entry.values.is_empty() {
                return Ok(Some(entry));
            }
        }
    }

    fn read_row(&mut self) -> Result<Option<Row>> {
        let (options, tallies) = (&self.options, &mut self.tallies);
        let (row, line) = match &mut self.rows {
            Rows::Csv(reader) => (reader.next(options, tallies)?, reader.lines.number),
            Rows::Json(reader) => (reader.next(options, tallies)?, reader.lines.number),
        };
        if row.is_none() && options.from_line > line + 1 {
            let message = format!("the input ends here, before --from-line {}", options.from_line);
            return Err(InputError::new(line, message));
        }
        Ok(row)
    }

    fn track_key(&mut self, row: &Row) {
        let hash = self.key_hashes.hasher().hash_one((&row.key, &row.sort));
        if self.key_hashes.contains(&hash) {
            self.tallies.duplicate.add(row.first_line);
        } else if self.key_hashes.len() < TRACKED_KEY_COUNT_MAX {
            self.key_hashes.insert(hash);
        }
    }
}
