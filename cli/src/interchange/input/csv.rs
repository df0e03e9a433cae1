//! Reads rows from CSV, and matches their cells to the columns of the header.

use super::cells::{Cell, Quoting, Splitter};
use super::header::{Header, detect_layout};
use super::layout::{Layout, Settings};
use super::lines::{Lines, to_text};
use super::row::{Field, Fields, Row, unknown_field};
use super::table::Table;
use super::{InputError, InputOptions, Notify, Result, Spaces, Tallies, excerpt};
use crate::base::text::counted;
use crate::interchange::escape::{ESCAPED_COLUMN, is_rounded_number};

/// The labels of a spreadsheet's row of sums. They are also valid keys, so they are only reported.
const TOTAL_LABELS: [&str; 4] = ["total", "totals", "subtotal", "grand total"];

/// Reads the rows of a CSV input.
pub(super) struct Reader {
    pub(super) lines: Lines,
    splitter: Splitter,
    header_text: Vec<u8>,
    /// The field of each column of the header, if it has one.
    columns: Vec<Option<Field>>,
    /// The number of columns up to the last one that has a name.
    named_count: usize,
    table: Option<Table>,
}

impl Reader {
    /// Reads and validates the header.
    pub(super) fn open(lines: Lines, options: &InputOptions, notify: Notify<'_>) -> Result<Reader> {
        let (mut lines, layout) = detect_layout(lines, options);
        let (Header { delimiter, mut splitter, names }, line) =
            Header::find(&mut lines, layout, options, notify)?;
        layout.report(options, notify);
        let table = (layout == Layout::Table).then(|| to_text(&line).and(Table::new(&names)));
        let table = table.transpose().map_err(|message| InputError::new(lines.number, message))?;
        let error = |message| Err(InputError::new(lines.number, message));
        let mut columns = Vec::new();
        for (index, name) in names.iter().enumerate() {
            let is_mark = table.is_some() && name == ESCAPED_COLUMN;
            let field = if is_mark { Some(Field::Escaped) } else { layout.field(name, options) };
            match field {
                Some(_) if columns.contains(&field) => {
                    return error(format!(
                        "the column {} appears twice; remove one",
                        excerpt(name)
                    ));
                }
                None if table.is_some() && !name.is_empty() => {}
                None if options.ignore_unknown => {
                    notify(&format!("ignoring column {}, {}", index + 1, excerpt(name)));
                }
                None if !name.is_empty() => return error(unknown_field("column", name)),
                _ => {}
            }
            columns.push(field);
        }
        if layout == Layout::Entries {
            let mut settings = Settings::default();
            columns.iter().flatten().for_each(|field| settings.report(*field, options, notify));
        }
        let header_text = line.trim_ascii().to_vec();
        let mut parts = header_text.split(|byte| *byte == delimiter).skip(1);
        let is_spaced =
            names.len() > 1 && parts.all(|part| part.is_empty() || part.starts_with(b" "));
        splitter.trims = options.spaces.map_or(is_spaced, |spaces| spaces == Spaces::Trim);
        if is_spaced && options.spaces.is_none() {
            notify(
                "the header has a space after each delimiter, so cells are trimmed; see --spaces",
            );
        }
        let named_count =
            names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        Ok(Reader { lines, splitter, header_text, columns, named_count, table })
    }

    /// Returns the next row that is not skipped, or `None` at the end.
    pub(super) fn next(
        &mut self,
        options: &InputOptions,
        tallies: &mut Tallies,
    ) -> Result<Option<Row>> {
        loop {
            let mut text = Vec::new();
            if !self.lines.append(&mut text)? {
                return Ok(None);
            }
            let line = self.lines.number;
            let error = |message| InputError::new(line, message);
            let cells = match text.trim_ascii().is_empty() {
                true => Vec::new(),
                false => self.splitter.split(&mut text, line, Some(&mut self.lines))?,
            };
            let text = text.trim_ascii();
            if self.lines.number < options.from_line {
                tallies.before_start.add(line);
            } else if line < options.from_line {
                return Err(error(format!(
                    "--from-line {} is inside the row {}, which spans lines {line} to {}; choose \
                     the first line of a row",
                    options.from_line,
                    excerpt(text),
                    self.lines.number
                )));
            } else if cells.iter().all(Cell::is_blank) {
                tallies.blank.add(line);
            } else {
                self.check_shape(text, &cells).map_err(error)?;
                return self.to_row(cells, line, options, tallies).map(Some);
            }
        }
    }

    /// Checks the quotes and the number of cells of a row.
    fn check_shape(&self, text: &[u8], cells: &[Cell]) -> std::result::Result<(), String> {
        if let Some(cell) = cells.iter().find(|cell| cell.quoting == Quoting::Malformed) {
            return Err(format!(
                "the cell {} has text after its closing quote; enclose the whole cell in quotes, \
                 and double each quote within it",
                excerpt(&cell.bytes)
            ));
        }
        let unmarked = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        if unmarked.eq_ignore_ascii_case(&self.header_text) {
            return Err(format!(
                "{} repeats the header; remove it, or quote it differently if it is data",
                excerpt(unmarked)
            ));
        }
        // An unquoted delimiter in a value also adds a blank cell, if the row's last column is
        // empty. A row with extra cells must therefore have nothing after its value.
        let value_index = self.columns.iter().position(|column| *column == Some(Field::Value));
        let is_valid = match cells.get(self.columns.len()..) {
            None | Some([]) => cells.len() >= self.named_count,
            Some(_) => value_index.is_some_and(|at| cells[at + 1..].iter().all(Cell::is_blank)),
        };
        if is_valid {
            return Ok(());
        }
        Err(format!(
            "the row {} has {}, but the header has {}; give it one cell per column, and enclose a \
             cell that contains the delimiter in quotes",
            excerpt(text),
            counted(cells.len() as u64, "cell"),
            self.columns.len()
        ))
    }

    fn to_row(
        &self,
        cells: Vec<Cell>,
        line: u64,
        options: &InputOptions,
        tallies: &mut Tallies,
    ) -> Result<Row> {
        let mut fields = Fields::new(options, line);
        let (mut has_spaces, mut has_rounded) = (false, false);
        for (index, (cell, column)) in cells.iter().zip(&self.columns).enumerate() {
            if column.is_some() || self.table.as_ref().is_some_and(|table| table.stores(index)) {
                let text =
                    to_text(&cell.bytes).map_err(|message| InputError::new(line, message))?;
                has_spaces |= column.is_none_or(Field::is_data)
                    && cell.quoting == Quoting::Bare
                    && text.trim() != text;
                if let Some(field) = *column {
                    fields.insert(field, text.to_owned());
                } else {
                    has_rounded |= is_rounded_number(text.trim());
                }
            } else if !cell.is_blank() && !options.ignore_unknown {
                let message = format!(
                    "{} is in column {}, which has no name; name the column, enclose a cell that \
                     contains the delimiter in quotes, or pass --ignore-unknown",
                    excerpt(&cell.bytes),
                    index + 1
                );
                return Err(InputError::new(line, message));
            }
        }
        if !options.allow_scientific {
            fields.check_not_rounded()?;
        }
        if let Some(table) = &self.table {
            let object = table.object_of(&cells, fields.flag(Field::Escaped)?);
            fields.insert(Field::Value, object.map_err(|message| InputError::new(line, message))?);
        }
        let row = fields.into_row(self.lines.number)?;
        if has_rounded && !options.allow_scientific {
            tallies.rounded.add(line);
        }
        if has_spaces && options.spaces != Some(Spaces::Keep) {
            tallies.spaces_kept.add(line);
        }
        if cells.len() > self.columns.len() {
            tallies.extra_cells.add(line);
        }
        if row.key.strip_suffix(b".0").is_some_and(|whole| whole.iter().all(u8::is_ascii_digit)) {
            tallies.decimal_key.add(line);
        }
        if TOTAL_LABELS.iter().any(|label| label.as_bytes().eq_ignore_ascii_case(&row.key)) {
            tallies.total.add(line);
        }
        Ok(row)
    }
}
