//! Converts the rows of a CSV table to JSON objects. Every cell becomes a string.

use super::cells::Cell;
use super::excerpt;
use super::lines::to_text;
use crate::base::limits::VALUE_BYTES_MAX;
use crate::interchange::escape::{ESCAPED_COLUMN, unescape};
use crate::interchange::object::quote;
use std::collections::HashSet;

/// Returns the text of an escaped cell.
pub(super) fn unescape_text(cell: &str) -> Result<String, String> {
    let bytes = unescape(cell.to_owned()).map_err(|it| format!("{} {it}", excerpt(cell)))?;
    to_text(&bytes).map(str::to_owned)
}

/// The columns of a table.
pub(super) struct Table {
    /// For each column, the name of its member as JSON, or `None` if it is not stored.
    members: Vec<Option<String>>,
}

impl Table {
    /// Fails if a name is repeated.
    pub(super) fn new(names: &[String]) -> Result<Table, String> {
        let mut seen = HashSet::new();
        if let Some(name) = names.iter().find(|name| !name.is_empty() && !seen.insert(*name)) {
            return Err(format!("the column {} appears twice; rename one", excerpt(name)));
        }
        let member =
            |name: &String| (!name.is_empty() && name != ESCAPED_COLUMN).then(|| quote(name));
        Ok(Table { members: names.iter().map(member).collect() })
    }

    pub(super) fn stores(&self, column: usize) -> bool {
        self.members[column].is_some()
    }

    /// Returns the object of a row, with its members in the order of the columns.
    pub(super) fn object_of(&self, cells: &[Cell], is_escaped: bool) -> Result<String, String> {
        let mut object = String::new();
        for (cell, name) in cells.iter().zip(&self.members) {
            let Some(name) = name else { continue };
            let text = to_text(&cell.bytes)?;
            let unescaped = is_escaped.then(|| unescape_text(text)).transpose()?;
            let text = unescaped.as_deref().unwrap_or(text);
            if object.len() + name.len() + text.len() > VALUE_BYTES_MAX {
                let limit_mib = VALUE_BYTES_MAX >> 20;
                return Err(format!("the row exceeds {limit_mib} MiB as JSON; shorten its cells"));
            }
            object.push(if object.is_empty() { '{' } else { ',' });
            object.extend([name, ":", &quote(text)]);
        }
        Ok(object + "}")
    }
}
