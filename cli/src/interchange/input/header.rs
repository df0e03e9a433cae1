//! Finds the header of a CSV input, and its delimiter.

use super::cells::{Cell, Quoting, Splitter};
use super::layout::Layout;
use super::lines::Lines;
use super::row::Field;
use super::table::unescape_text;
use super::{InputError, InputOptions, Notify, Result, excerpt};
use crate::interchange::escape::ESCAPED_COLUMN;
use crate::interchange::parse_delimiter;

/// The header must be among this many lines at the start of the input.
const HEADER_LINE_MAX: u64 = 50;

/// A line that names the key column and, unless the input is a table, the value column.
pub(super) struct Header {
    pub(super) delimiter: u8,
    pub(super) splitter: Splitter,
    pub(super) names: Vec<String>,
}

/// Returns the layout of the input, without consuming it. A header of entries takes precedence
/// over earlier lines with the key column, which may be titles.
pub(super) fn detect_layout(lines: Lines, options: &InputOptions) -> (Lines, Layout) {
    if let Some(layout) = Layout::of_flags(options) {
        return (lines, layout);
    }
    let mut chosen = options.delimiter;
    let (lines, header) = lines.peek(HEADER_LINE_MAX, |line| {
        chosen = chosen.or_else(|| declared_delimiter(line));
        Header::candidates(line, chosen, Layout::Entries, options).pop()
    });
    (lines, header.map_or(Layout::Table, |it| Layout::of_names(it.names.iter(), options)))
}

impl Header {
    /// Returns `None` unless `line` is a header with this delimiter.
    fn parse(line: &[u8], delimiter: u8, layout: Layout, options: &InputOptions) -> Option<Header> {
        let mut splitter = Splitter::new(delimiter, true);
        let cells = splitter.split(&mut line.to_vec(), 0, None).ok()?;
        let is_table = layout == Layout::Table;
        let name = |cell: &Cell| match String::from_utf8_lossy(&cell.bytes) {
            name if is_table && cell.quoting == Quoting::Quoted => name.into_owned(),
            name => name.trim().to_owned(),
        };
        let mut names: Vec<String> = cells.iter().map(name).collect();
        if is_table && names.iter().any(|name| name == ESCAPED_COLUMN) {
            names = names.iter().map(|name| unescape_text(name).ok()).collect::<Option<_>>()?;
        }
        let has = |fields: [Field; 2]| {
            names
                .iter()
                .filter_map(|name| layout.field(name, options))
                .any(|it| fields.contains(&it))
        };
        let has_value = is_table || has([Field::Value, Field::ValueBase64]);
        (has([Field::Key, Field::KeyBase64]) && has_value).then_some(Header {
            delimiter,
            splitter,
            names,
        })
    }

    /// Returns the ways to read `line` as a header, with the `chosen` delimiter or a common one.
    fn candidates(
        line: &[u8],
        chosen: Option<u8>,
        layout: Layout,
        options: &InputOptions,
    ) -> Vec<Header> {
        if line.trim_ascii().is_empty() {
            return Vec::new();
        }
        let delimiters = chosen.as_ref().map_or(&b",;\t"[..], std::slice::from_ref);
        let mut headers: Vec<Header> =
            delimiters.iter().filter_map(|it| Header::parse(line, *it, layout, options)).collect();
        // A single column fits every delimiter.
        headers.dedup_by(|one, other| one.names == other.names);
        headers
    }

    /// Reads up to and including the header, and returns it with the text of its line.
    pub(super) fn find(
        lines: &mut Lines,
        layout: Layout,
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
            let mut headers = Header::candidates(&line, chosen, layout, options).into_iter();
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
        let [key, value] = [Field::Key, Field::Value].map(|field| excerpt(field.name(options)));
        let (columns, remedy) = match layout {
            Layout::Table => (format!("column {key}"), "check --key-column and --delimiter"),
            Layout::Entries => (
                format!("columns {key} and {value}"),
                "to store each row of a table as a JSON object, pass --table and name its key with \
                 --key-column. Otherwise check --value-column and --delimiter",
            ),
        };
        let message = format!(
            "expected a header with the {columns} within {HEADER_LINE_MAX} lines, but the input \
             {start}; {remedy}, or add a header if there is none"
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
