//! Reads rows from CSV: finds the header and its delimiter, and matches cells to columns.

use super::cells::{Cell, Quoting, Splitter};
use super::lines::{Lines, to_text};
use super::row::{Field, Fields, Row, unknown_field};
use super::{InputError, InputOptions, Notify, Result, Spaces, Tallies, excerpt};
use crate::interchange::{counted, parse_delimiter};

/// The header must be among this many lines at the start of the input.
const HEADER_LINE_MAX: u64 = 50;
/// The labels of a spreadsheet's row of sums. They are also valid keys, so they are only reported.
const TOTAL_LABELS: [&str; 4] = ["total", "totals", "subtotal", "grand total"];

/// A line that names the key and value columns.
struct Header {
    delimiter: u8,
    splitter: Splitter,
    names: Vec<String>,
}

impl Header {
    /// Returns `None` unless `line` is a header with this delimiter.
    fn parse(line: &[u8], delimiter: u8, options: &InputOptions) -> Option<Header> {
        let mut splitter = Splitter::new(delimiter, true);
        let cells = splitter.split(&mut line.to_vec(), 0, None).ok()?;
        let name = |cell: &Cell| String::from_utf8_lossy(&cell.bytes).trim().to_owned();
        let names: Vec<String> = cells.iter().map(name).collect();
        let has = |fields: [Field; 2]| {
            names
                .iter()
                .filter_map(|name| Field::find(name, options))
                .any(|it| fields.contains(&it))
        };
        (has([Field::Key, Field::KeyBase64]) && has([Field::Value, Field::ValueBase64]))
            .then_some(Header { delimiter, splitter, names })
    }

    /// Reads up to and including the header, and returns it with the text of its line.
    fn find(
        lines: &mut Lines,
        options: &InputOptions,
        notify: Notify<'_>,
    ) -> Result<(Header, Vec<u8>)> {
        let (mut chosen, mut titles) = (options.delimiter, Vec::new());
        let mut line = Vec::new();
        while lines.number < HEADER_LINE_MAX && lines.append(&mut line)? {
            let (line, number) = (std::mem::take(&mut line), lines.number);
            if let Some(declared) = declared_delimiter(&line) {
                if chosen.replace(declared).is_some_and(|chosen| chosen != declared) {
                    let line = excerpt(line.trim_ascii());
                    let message = format!("{line} contradicts --delimiter; remove one of them");
                    return Err(InputError::new(number, message));
                }
                notify(&format!("line {number} sets the delimiter {}", excerpt([declared])));
                continue;
            }
            if line.trim_ascii().is_empty() {
                continue;
            }
            let delimiters = chosen.as_ref().map_or(&b",;\t"[..], std::slice::from_ref);
            let mut headers = delimiters.iter().filter_map(|it| Header::parse(&line, *it, options));
            match (headers.next(), headers.next()) {
                (None, _) => titles.push((number, excerpt(line.trim_ascii()))),
                (Some(header), None) => {
                    for (number, title) in titles {
                        notify(&format!("skipped line {number} above the header: {title}"));
                    }
                    if chosen.is_none() && header.delimiter != b',' {
                        notify(&format!("detected the delimiter {}", excerpt([header.delimiter])));
                    }
                    return Ok((header, line));
                }
                (Some(first), Some(second)) => {
                    let [first, second] = [first, second].map(|it| excerpt([it.delimiter]));
                    let message = format!(
                        "the delimiter of the header {} could be {first} or {second}; choose one \
                         with --delimiter",
                        excerpt(line.trim_ascii())
                    );
                    return Err(InputError::new(number, message));
                }
            }
        }
        let (number, start) = match titles.into_iter().next() {
            Some((number, title)) => (number, format!("starts with {title}")),
            None => (1, "is empty".to_owned()),
        };
        let message = format!(
            "expected a header with the columns `{}` and `{}` within {HEADER_LINE_MAX} lines, but \
             the input {start}; add a header, or describe it with --key-column, \
             --value-column and --delimiter",
            Field::Key.name(options),
            Field::Value.name(options)
        );
        Err(InputError::new(number, message))
    }
}

/// Returns the delimiter that a line such as `sep=;` declares for Excel.
fn declared_delimiter(line: &[u8]) -> Option<u8> {
    let text = std::str::from_utf8(line).ok()?.trim_end_matches(['\r', '\n', ' ']);
    let (name, delimiter) = text.trim_matches('"').split_once('=')?;
    name.eq_ignore_ascii_case("sep").then(|| parse_delimiter(delimiter).ok())?
}

/// Reads the rows of a CSV input.
pub(super) struct Reader {
    pub(super) lines: Lines,
    splitter: Splitter,
    header_text: Vec<u8>,
    /// The field of each column of the header, or `None` if it is unnamed or ignored.
    columns: Vec<Option<Field>>,
    /// The number of columns up to the last one that has a name.
    named_count: usize,
}

impl Reader {
    /// Reads and validates the header.
    pub(super) fn open(
        mut lines: Lines,
        options: &InputOptions,
        notify: Notify<'_>,
    ) -> Result<Reader> {
        let (Header { delimiter, mut splitter, names }, line) =
            Header::find(&mut lines, options, notify)?;
        let error = |message| Err(InputError::new(lines.number, message));
        let mut columns = Vec::new();
        for (index, name) in names.iter().enumerate() {
            let field = Field::find(name, options);
            match field {
                Some(_) if columns.contains(&field) => {
                    return error(format!(
                        "the column {} appears twice; remove one",
                        excerpt(name)
                    ));
                }
                None if options.ignore_unknown => {
                    notify(&format!("ignoring column {}, {}", index + 1, excerpt(name)));
                }
                None if !name.is_empty() => return error(unknown_field("column", name)),
                _ => {}
            }
            columns.push(field);
        }
        let header_text = line.trim_ascii().to_vec();
        let mut parts = header_text.split(|byte| *byte == delimiter).skip(1);
        let is_spaced = parts.all(|part| part.is_empty() || part.starts_with(b" "));
        splitter.trims = options.spaces.map_or(is_spaced, |spaces| spaces == Spaces::Trim);
        if is_spaced && options.spaces.is_none() {
            notify(
                "the header has a space after each delimiter, so cells are trimmed; see --spaces",
            );
        }
        let named_count =
            names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        Ok(Reader { lines, splitter, header_text, columns, named_count })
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
        let (mut fields, mut has_spaces) = (Fields::new(options, line), false);
        for (index, (cell, column)) in cells.iter().zip(&self.columns).enumerate() {
            if let Some(field) = *column {
                let text =
                    to_text(&cell.bytes).map_err(|message| InputError::new(line, message))?;
                has_spaces |=
                    field.is_data() && cell.quoting == Quoting::Bare && text.trim() != text;
                fields.insert(field, text.to_owned());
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
        let row = fields.into_row(self.lines.number)?;
        if has_spaces && options.spaces != Some(Spaces::Keep) {
            tallies.spaces_kept.add(line);
        }
        if cells.len() > self.columns.len() {
            tallies.extra_cells.add(line);
        }
        if TOTAL_LABELS.iter().any(|label| label.as_bytes().eq_ignore_ascii_case(&row.key)) {
            tallies.total.add(line);
        }
        Ok(row)
    }
}
