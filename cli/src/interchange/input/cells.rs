//! Splits a CSV row into cells.
//!
//! `csv_core` accepts any input. This module adds the checks for unclosed and misplaced quotes,
//! which would otherwise merge rows silently.

use super::lines::Lines;
use super::{InputError, Result, excerpt};
use crate::interchange::object::FIELD_COUNT_MAX;
use csv_core::{ReadFieldResult, ReaderBuilder};

/// How a cell was written.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Quoting {
    Bare,
    Quoted,
    /// The cell starts with a quote, but text follows the closing quote.
    Malformed,
}

/// A cell without its quotes.
#[derive(Debug)]
pub(super) struct Cell {
    pub(super) bytes: Vec<u8>,
    pub(super) quoting: Quoting,
}

impl Cell {
    pub(super) fn is_blank(&self) -> bool {
        self.bytes.is_empty()
            || (self.quoting == Quoting::Bare && self.bytes.trim_ascii().is_empty())
    }
}

/// A parser for one delimiter.
pub(super) struct Splitter {
    parser: csv_core::Reader,
    /// If true, spaces around a cell and outside its quotes are removed.
    pub(super) trims: bool,
}

impl Splitter {
    pub(super) fn new(delimiter: u8, trims: bool) -> Splitter {
        Splitter { parser: ReaderBuilder::new().delimiter(delimiter).build(), trims }
    }

    /// Splits the row that starts with the line in `row`, which must not be blank. While a quote is
    /// open, further lines are appended from `lines`. The splitter is unusable after an error.
    pub(super) fn split(
        &mut self,
        row: &mut Vec<u8>,
        first_line: u64,
        mut lines: Option<&mut Lines>,
    ) -> Result<Vec<Cell>> {
        let (mut cells, mut position, mut buffer) = (Vec::new(), 0, [0; 512]);
        while cells.len() < FIELD_COUNT_MAX {
            while self.trims && row.get(position) == Some(&b' ') {
                position += 1;
            }
            let (start, mut bytes) = (position, Vec::new());
            let is_last = loop {
                if position == row.len() {
                    let has_more = lines.as_mut().map_or(Ok(false), |lines| lines.append(row));
                    if !has_more.map_err(|error| InputError { line: first_line, ..error })? {
                        let message = format!(
                            "the quote that starts {} is never closed; close it, and double each \
                             quote within the cell",
                            excerpt(&row[start..])
                        );
                        return Err(InputError::new(first_line, message));
                    }
                }
                let (result, read, written) = self.parser.read_field(&row[position..], &mut buffer);
                position += read;
                bytes.extend_from_slice(&buffer[..written]);
                if let ReadFieldResult::Field { record_end } = result {
                    break record_end;
                }
            };
            // The last byte that was read is the delimiter or the line break.
            cells.push(self.finish_cell(&row[start..position - 1], bytes));
            if is_last {
                return Ok(cells);
            }
        }
        let message = format!("the row has more than {FIELD_COUNT_MAX} cells; check the delimiter");
        Err(InputError::new(first_line, message))
    }

    /// Builds a cell from its `source` text and the `bytes` that the parser made of it.
    fn finish_cell(&self, mut source: &[u8], mut bytes: Vec<u8>) -> Cell {
        while let (true, [rest @ .., b' ']) = (self.trims, source) {
            source = rest;
            bytes.pop();
        }
        if !source.starts_with(b"\"") {
            return Cell { bytes, quoting: Quoting::Bare };
        }
        let quote_count = bytes.iter().filter(|byte| **byte == b'"').count();
        match source.ends_with(b"\"") && source.len() == bytes.len() + quote_count + 2 {
            true => Cell { bytes, quoting: Quoting::Quoted },
            false => Cell { bytes: source.to_vec(), quoting: Quoting::Malformed },
        }
    }
}
