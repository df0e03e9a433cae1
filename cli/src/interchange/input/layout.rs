//! Distinguishes a table from a list of entries.

use super::row::Field;
use super::{InputOptions, Notify, excerpt};

/// How the columns or members of a row make an entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Layout {
    /// Each is a [`Field`], and one of them is the value.
    Entries,
    /// The value is the whole row, as a JSON object.
    Table,
}

impl Layout {
    /// Returns the layout that the flags select, or `None` if it depends on the input.
    pub(super) fn of_flags(options: &InputOptions) -> Option<Layout> {
        match (options.table, &options.key_column, &options.value_column) {
            (true, ..) => Some(Layout::Table),
            (false, Some(_), None) => None,
            (false, ..) => Some(Layout::Entries),
        }
    }

    /// Returns `Entries` if a row with these names is valid as an entry.
    pub(super) fn of_names<'a>(
        names: impl Iterator<Item = &'a String>,
        options: &InputOptions,
    ) -> Layout {
        let fields: Vec<_> =
            names.filter(|name| !name.is_empty()).map(|name| Field::find(name, options)).collect();
        let has_value =
            fields.iter().any(|it| matches!(it, Some(Field::Value | Field::ValueBase64)));
        match has_value && (options.ignore_unknown || !fields.contains(&None)) {
            true => Layout::Entries,
            false => Layout::Table,
        }
    }

    /// Returns the meaning of a name. In a table, names such as `ttl` and `sort` are only data.
    pub(super) fn field(self, name: &str, options: &InputOptions) -> Option<Field> {
        Field::find(name, options).filter(|field| match field {
            Field::Key => true,
            Field::Sort if options.sort_column.is_some() => true,
            _ => self == Layout::Entries,
        })
    }

    /// Reports a table that the flags did not ask for.
    pub(super) fn report(self, options: &InputOptions, notify: Notify<'_>) {
        if self == Layout::Table && !options.table {
            notify(&format!(
                "detected a table: each row is stored as a JSON object under its {}, and `export \
                 --table` returns it",
                excerpt(Field::Key.name(options))
            ));
        }
    }
}

/// Reports the names that change how a row is stored, which another program may have meant as data.
#[derive(Default)]
pub(super) struct Settings {
    reported: Vec<Field>,
}

impl Settings {
    /// Reports each field once, if the flags show that the input is not an export.
    pub(super) fn report(&mut self, field: Field, options: &InputOptions, notify: Notify<'_>) {
        let is_foreign = options.key_column.is_some() || options.value_column.is_some();
        let effect = match field {
            _ if !is_foreign || self.reported.contains(&field) => return,
            Field::Ttl => "the seconds after which a row is deleted",
            Field::Expires => "the time at which a row is deleted",
            Field::Sort if options.sort_column.is_none() => "the sort key, which a read must name",
            Field::Sibling => "a mark that adds a row to the entry before it",
            Field::Escaped => "a mark that removes the escapes from a row",
            _ => return,
        };
        self.reported.push(field);
        let flags = if options.value_column.is_some() { " instead of --value-column" } else { "" };
        let name = excerpt(field.name(options));
        notify(&format!("{name} is taken as {effect}; to keep it as data, pass --table{flags}"));
    }
}
