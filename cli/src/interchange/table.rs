//! Exports values that are JSON objects as the rows of a table.
//!
//! A CSV header needs the names of all members, so the objects wait in a temporary file until the
//! scan has ended.

use super::encode::{Encoder, put_csv_cells};
use super::escape::{ESCAPED_COLUMN, Escaping};
use super::object::{self, FIELD_COUNT_MAX, is_same_name, quote};
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::text::{escape_json, escape_key};
use csv::QuoteStyle;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use treering_client::proto::scan_response::Entry;

/// The size of the rows that are written at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The options of an export that select a table.
#[derive(clap::Args, Debug)]
pub(super) struct TableOptions {
    /// Write values that are JSON objects as a table, with one column per member
    #[arg(long)]
    table: bool,
    /// Write a table, and add the partition key to the objects that lack this member
    #[arg(long, value_name = "NAME")]
    key_column: Option<String>,
    /// Write a table, and add the sort key to the objects that lack this member
    #[arg(long, value_name = "NAME")]
    sort_column: Option<String>,
}

impl TableOptions {
    /// Returns a value of `entry` as an object on one line, with the keys that were asked for.
    fn object_of(&self, entry: &Entry, value: &[u8]) -> std::result::Result<String, String> {
        let not_object = |cause: &dyn std::fmt::Display| {
            format!(
                "its value is not a JSON object ({cause}); omit the table options, or use `import \
                 --table` to store whole rows as objects"
            )
        };
        let text = std::str::from_utf8(value).map_err(|error| not_object(&error))?.trim_ascii();
        let body = text.strip_prefix('{').ok_or_else(|| not_object(&"expected `{`"))?;
        let members = object::parse(text).map_err(|error| not_object(&error))?;
        let mut added = Vec::new();
        for (name, key) in [(&self.key_column, &entry.key), (&self.sort_column, &entry.sort)] {
            let Some(name) = name else { continue };
            let key = std::str::from_utf8(key)
                .map_err(|_| "its key is not UTF-8; export the keyspace without table options")?;
            match members.iter().find(|member| is_same_name(&member.0, name)) {
                None => added.push(format!("{}:{}", quote(name), quote(key))),
                Some((_, member)) if member.as_text() == key => {}
                Some(_) => {
                    return Err(format!(
                        "its member {name:?} is not its key; choose another column"
                    ));
                }
            }
        }
        let separator = if added.is_empty() || members.is_empty() { "" } else { "," };
        // In valid JSON, these characters occur only between tokens.
        let body = body.replace(['\n', '\r', '\t'], "");
        Ok(format!("{{{}{separator}{body}", added.join(",")))
    }
}

/// The columns of a CSV table, in the order in which they first occurred.
struct Columns {
    delimiter: u8,
    escaping: Escaping,
    positions: HashMap<String, usize>,
    name_bytes: usize,
    /// A name or a cell needs an escape, so the table gets the column [`ESCAPED_COLUMN`].
    has_escapes: bool,
}

impl Columns {
    fn add(&mut self, object: &str) -> std::result::Result<(), String> {
        let mut seen = HashSet::new();
        for (name, member) in &object::parse(object).map_err(|error| error.to_string())? {
            if name.is_empty() || name == ESCAPED_COLUMN || !seen.insert(name) {
                return Err("a member's name is empty, reserved or repeated; use JSON Lines".into());
            }
            self.has_escapes |= self.escaping.changes_table_cell(member.as_text(), self.delimiter);
            if self.positions.contains_key(name) {
                continue;
            }
            self.name_bytes += name.len();
            if self.positions.len() == FIELD_COUNT_MAX || self.name_bytes > VALUE_BYTES_MAX {
                return Err(format!(
                    "the header would exceed {FIELD_COUNT_MAX} columns or {} MiB; use JSON Lines",
                    VALUE_BYTES_MAX >> 20
                ));
            }
            self.has_escapes |= self.header_escaping().changes_table_cell(name, self.delimiter);
            self.positions.insert(name.clone(), self.positions.len());
        }
        Ok(())
    }

    /// An import requires the header on one line, as on a terminal.
    fn header_escaping(&self) -> Escaping {
        Escaping { is_for_terminal: true, ..self.escaping }
    }

    fn put_header(&self, output: &mut Vec<u8>) {
        let mut names = vec![""; self.positions.len()];
        self.positions.iter().for_each(|(name, position)| names[*position] = name);
        let escaping = self.has_escapes.then_some(self.header_escaping());
        self.put_cells(&names, escaping, ESCAPED_COLUMN, output);
    }

    fn put_row(&self, object: &str, output: &mut Vec<u8>) -> io::Result<()> {
        let (members, mut cells) = (object::parse(object)?, vec![""; self.positions.len()]);
        for (name, member) in &members {
            cells[*self.positions.get(name).ok_or(io::ErrorKind::InvalidData)?] = member.as_text();
        }
        let is_changed = |cell: &&str| self.escaping.changes_table_cell(cell, self.delimiter);
        match self.has_escapes && cells.iter().any(is_changed) {
            true => self.put_cells(&cells, Some(self.escaping), "yes", output),
            false => self.put_cells(&cells, None, "", output),
        }
        Ok(())
    }

    fn put_cells(
        &self,
        cells: &[&str],
        escaping: Option<Escaping>,
        mark: &str,
        output: &mut Vec<u8>,
    ) {
        // Readers may trim cells that are not in quotes.
        let has_spaces = cells.iter().any(|cell| cell.trim() != *cell);
        let style = if has_spaces { QuoteStyle::Always } else { QuoteStyle::Necessary };
        let cells = cells.iter().map(|cell| match escaping {
            Some(escaping) => escaping.table_cell(cell, self.delimiter),
            None => (*cell).to_owned(),
        });
        let cells = cells.chain(self.has_escapes.then(|| mark.to_owned()));
        put_csv_cells(cells, self.delimiter, style, output);
    }
}

/// A table that is being exported.
pub(super) struct TableWriter<'a> {
    options: &'a TableOptions,
    /// The columns and the waiting objects, if the format is CSV.
    csv: Option<(Columns, BufWriter<File>)>,
    has_expiry: bool,
    has_siblings: bool,
}

impl<'a> TableWriter<'a> {
    /// Returns `None` unless the options select a table.
    pub(super) fn open(options: &'a TableOptions, encoder: Encoder) -> Result<Option<Self>> {
        if !options.table && options.key_column.is_none() && options.sort_column.is_none() {
            return Ok(None);
        }
        let mut writer = TableWriter { options, csv: None, has_expiry: false, has_siblings: false };
        if let Encoder::Csv { delimiter, escaping } = encoder {
            let (positions, name_bytes, has_escapes) = Default::default();
            let columns = Columns { delimiter, escaping, positions, name_bytes, has_escapes };
            let file = tempfile::tempfile().map_err(temporary_file_error)?;
            writer.csv = Some((columns, BufWriter::new(file)));
        }
        Ok(Some(writer))
    }

    /// Adds one row per value, oldest first. Only JSON Lines reach `output` at once.
    pub(super) fn put_entry(&mut self, entry: &Entry, output: &mut Vec<u8>) -> Result<()> {
        let refuse = |problem: String| {
            let key = escape_key(&entry.key, &entry.sort);
            Exit::Failed.with_message(format!("the entry `{key}` does not fit a table: {problem}"))
        };
        self.has_siblings |= entry.values.len() > 1;
        for value in entry.values.iter().rev() {
            self.has_expiry |= value.expires_ms > 0;
            let object = self.options.object_of(entry, &value.value).map_err(refuse)?;
            match &mut self.csv {
                Some((columns, file)) => {
                    columns.add(&object).map_err(refuse)?;
                    writeln!(file, "{object}").map_err(temporary_file_error)?;
                }
                None => output.extend_from_slice((escape_json(&object) + "\n").as_bytes()),
            }
        }
        Ok(())
    }

    /// Describes how the table differs from the entries.
    pub(super) fn notices(&self) -> impl Iterator<Item = &'static str> {
        let notices = [
            (self.has_expiry, "some values expire, which a table does not record"),
            (self.has_siblings, "some entries have siblings, each of which is a row"),
            (
                self.csv.as_ref().is_some_and(|(columns, _)| columns.has_escapes),
                "cells with formulas or control characters are escaped, and an extra column marks \
                 their rows; for the plain text, write a file with --no-escape",
            ),
        ];
        notices.into_iter().filter_map(|(applies, notice)| applies.then_some(notice))
    }

    /// Passes the rows that have waited to `write`. Returns false as soon as that does.
    pub(super) async fn finish(self, mut write: impl FnMut(&[u8]) -> Result<bool>) -> Result<bool> {
        let Some((columns, mut file)) = self.csv.filter(|it| !it.0.positions.is_empty()) else {
            return Ok(true);
        };
        // Seeking flushes the buffer.
        file.rewind().map_err(temporary_file_error)?;
        let mut rows = Vec::new();
        columns.put_header(&mut rows);
        for object in BufReader::new(file.get_ref()).lines() {
            object.and_then(|it| columns.put_row(&it, &mut rows)).map_err(temporary_file_error)?;
            if rows.len() >= CHUNK_BYTES {
                if !write(&std::mem::take(&mut rows))? {
                    return Ok(false);
                }
                // This lets a signal interrupt the export.
                tokio::task::yield_now().await;
            }
        }
        write(&rows)
    }
}

fn temporary_file_error(error: io::Error) -> CommandError {
    Exit::Failed.with_message(format!(
        "cannot collect the rows in {}: {error}; set TMPDIR to a directory with space for all \
         values, or use JSON Lines",
        std::env::temp_dir().display()
    ))
}
