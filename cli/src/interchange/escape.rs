//! The reversible escaping of CSV cells, for binary data and for text that a spreadsheet would
//! evaluate or reformat.
//!
//! Escapes apply only in rows whose `escaped` column is `yes`, so other programs' files are read
//! literally. In such a row, a cell is `'` and literal text, `base64:` and data, or literal text.

use crate::base::text::is_unprintable;
use base64::prelude::{BASE64_STANDARD, Engine};
use std::borrow::Cow;

/// The name of the column `escaped` in a table, where that name may be taken. If a table has this
/// column, its header is escaped too.
pub(super) const ESCAPED_COLUMN: &str = "treering_escaped";
const BASE64_PREFIX: &str = "base64:";
/// The characters that start a formula, including their full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// Spreadsheets show integers with more digits in scientific notation, and save them that way.
const INTEGER_DIGIT_COUNT_MAX: usize = 11;

/// Selects the cells to escape.
#[derive(Clone, Copy, Debug)]
pub(super) struct Escaping {
    pub(super) is_for_spreadsheet: bool,
    /// If true, tabs and line breaks are not written literally either.
    pub(super) is_for_terminal: bool,
}

impl Escaping {
    /// Returns the cells of a row, and whether the row must be marked as escaped.
    pub(super) fn apply<const N: usize>(
        self,
        row: [&[u8]; N],
        delimiter: u8,
    ) -> ([Cow<'_, str>; N], bool) {
        let cells = row.map(|bytes| self.as_text(bytes, delimiter).ok_or(bytes));
        let is_escaped = cells.iter().any(|cell| !cell.is_ok_and(|text| !self.is_at_risk(text)));
        let cells = cells.map(|cell| match cell {
            Ok(text) if is_escaped && (is_reserved(text) || self.is_at_risk(text)) => {
                format!("'{text}").into()
            }
            Ok(text) => text.into(),
            Err(bytes) => to_base64_cell(bytes).into(),
        });
        (cells, is_escaped)
    }

    /// Returns true if a table cannot hold the text as it is. Unlike entries, tables have escapes
    /// only for safety, so that their numbers and dates come back as they were imported.
    pub(super) fn changes_table_cell(self, text: &str, delimiter: u8) -> bool {
        self.is_for_spreadsheet && is_formula(text) || self.hides_table_cell(text, delimiter)
    }

    fn hides_table_cell(self, text: &str, delimiter: u8) -> bool {
        self.is_for_terminal && text.contains(is_unprintable)
            || self.is_for_spreadsheet && hidden_cells(text, delimiter).any(is_formula)
    }

    /// Returns the cell for `text` in an escaped row of a table.
    pub(super) fn table_cell(self, text: &str, delimiter: u8) -> String {
        if self.hides_table_cell(text, delimiter) {
            to_base64_cell(text.as_bytes())
        } else if is_reserved(text) || self.changes_table_cell(text, delimiter) {
            format!("'{text}")
        } else {
            text.to_owned()
        }
    }

    /// Returns `None` if the bytes must be written in Base64.
    fn as_text(self, bytes: &[u8], delimiter: u8) -> Option<&str> {
        let text = std::str::from_utf8(bytes).ok()?;
        let is_layout = |character| matches!(character, '\t' | '\n' | '\r');
        let is_unsafe = |c| is_unprintable(c) && (self.is_for_terminal || !is_layout(c));
        let hides_formula = self.is_for_spreadsheet
            && hidden_cells(text, delimiter).any(|part| part.starts_with(FORMULA_STARTS));
        (!text.contains(is_unsafe) && !hides_formula).then_some(text)
    }

    /// Returns true if the text needs an apostrophe to be read back unchanged.
    fn is_at_risk(self, text: &str) -> bool {
        if !self.is_for_spreadsheet {
            return is_rounded_number(text.trim());
        }
        let is_short_integer = is_digits(text)
            && text.len() <= INTEGER_DIGIT_COUNT_MAX
            && (text == "0" || !text.starts_with('0'));
        let is_number_or_date = text.contains(|c: char| c.is_ascii_digit())
            && text.bytes().all(|byte| b"0123456789.,:/+-eE%() ".contains(&byte));
        text.starts_with(FORMULA_STARTS)
            || text.starts_with(|c: char| c == '\'' || c.is_whitespace())
            || (is_number_or_date && !is_short_integer)
            || is_rounded_number(text.trim())
    }
}

fn is_reserved(text: &str) -> bool {
    text.starts_with('\'') || text.starts_with(BASE64_PREFIX)
}

fn to_base64_cell(bytes: &[u8]) -> String {
    format!("{BASE64_PREFIX}{}", BASE64_STANDARD.encode(bytes))
}

/// Returns the further cells that a spreadsheet finds in `text` if it expects another delimiter.
/// It ignores the quotes, and starts a cell after each of its own delimiters and each line break.
/// The items of a list in a note are left out.
fn hidden_cells(text: &str, delimiter: u8) -> impl Iterator<Item = &str> {
    let is_end = move |c| matches!(c, ';' | '\n' | '\r') || (c == ',' && delimiter != b',');
    text.split(is_end).skip(1).filter(|cell| !(is_list_item(cell) && text.contains('\n')))
}

/// Returns true for words such as `- call back`. As a formula, they refer to no function,
/// program or file.
fn is_list_item(text: &str) -> bool {
    let Some(("-" | "+", item)) = text.trim().split_once(' ') else { return false };
    let is_word = |word: &str| {
        let mut parts = word.trim_end_matches(['.', ',', ':', '?', '!']).split(['\'', '-', '.']);
        parts.all(|it| !it.is_empty() && it.chars().all(char::is_alphanumeric))
    };
    item.contains(char::is_alphabetic) && item.split_whitespace().all(is_word)
}

/// Returns true if a spreadsheet would evaluate the text, unless the result is the same number.
fn is_formula(text: &str) -> bool {
    let Some(rest) = text.trim().strip_prefix(FORMULA_STARTS) else { return false };
    let consists_of = |text: &str, others: &str| {
        text.chars().all(|character| character.is_ascii_digit() || others.contains(character))
    };
    let is_number = consists_of(rest.strip_suffix('%').unwrap_or(rest), "., ")
        || rest.starts_with(|c: char| c.is_ascii_digit()) && rest.parse::<f64>().is_ok();
    // No operator joins the first 2 groups of `+1 (555) 010-0000`, unlike those of `+1-555-0100`.
    let is_phone_number = rest.split_once(' ').is_some_and(|(country, number)| {
        is_digits(country)
            && number.starts_with(|c: char| c.is_ascii_digit() || c == '(')
            && consists_of(number, "() ./-")
    });
    !(text.trim().starts_with(['+', '-']) && (is_number || is_phone_number))
}

/// Returns the bytes of a cell in an escaped row.
pub(super) fn unescape(mut cell: String) -> Result<Vec<u8>, String> {
    if let Some(data) = cell.strip_prefix(BASE64_PREFIX) {
        return from_base64(data);
    }
    if cell.starts_with('\'') {
        cell.remove(0);
    }
    Ok(cell.into_bytes())
}

/// Decodes standard, padded Base64.
pub(super) fn from_base64(text: &str) -> Result<Vec<u8>, String> {
    BASE64_STANDARD.decode(text).map_err(|error| {
        format!("is not Base64 ({error}); use the standard alphabet of RFC 4648, with padding")
    })
}

/// Returns true if the text consists of one or more ASCII digits.
pub(super) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns true for the form in which spreadsheets save long numbers, such as `1.7E+12`.
pub(super) fn is_rounded_number(text: &str) -> bool {
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let Some((mantissa, exponent)) = unsigned.split_once("E+") else { return false };
    let (whole, fraction) = mantissa.split_once(['.', ',']).unwrap_or((mantissa, "0"));
    whole.len() == 1
        && exponent.len() >= 2
        && [whole, fraction, exponent].into_iter().all(is_digits)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Escaping = Escaping { is_for_spreadsheet: true, is_for_terminal: false };

    #[test]
    fn table_escapes_arithmetic_but_not_numbers() {
        for text in ["-1+1", "+1-555-0100", "-(1)", "-1/2", "-1 +1", "--1", "-inf", "=1", "- a"] {
            assert_eq!(FILE.table_cell(text, b','), format!("'{text}"));
        }
        for text in ["-", "-1", "-1,5", "-1.5e-3", "-5%", "+4930123", "+1 (555) 010-0000", "1+1"] {
            assert!(!FILE.changes_table_cell(text, b','), "{text}");
        }
    }

    #[test]
    fn note_with_a_list_stays_readable_unless_it_could_call_out() {
        for note in ["To do:\n- call back", "Buy:\r\n  + 2 eggs, milk.\r\n- tea?\r\n"] {
            assert!(!FILE.changes_table_cell(note, b','), "{note}");
            assert_eq!(FILE.apply([note.as_bytes()], b','), ([note.into()], false));
        }
        for note in [
            "a\n- SUM (A1) b",
            "a\n- cmd|x!A0",
            "a\n- A1&",
            "a\n- A1+B1\nz",
            "a\n- 'b.xlsx'!Name",
            "a\n= b",
            "a\n- 1+1",
            "a;- b",
        ] {
            assert!(FILE.table_cell(note, b',').starts_with(BASE64_PREFIX), "{note}");
            assert!(FILE.apply([note.as_bytes()], b',').0[0].starts_with(BASE64_PREFIX), "{note}");
        }
    }
}
