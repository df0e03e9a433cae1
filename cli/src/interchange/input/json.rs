//! Reads rows from JSON Lines, or from the elements of a JSON array.

use super::layout::{Layout, Settings};
use super::lines::{Lines, to_text};
use super::row::{Field, Fields, Row, unknown_field};
use super::{InputError, InputOptions, Notify, Result, Tallies, excerpt};
use crate::interchange::escape::is_digits;
use crate::interchange::object::{self, Member, Members};
use std::collections::HashSet;

/// The number of ignored members that are reported by name.
const REPORTED_NAME_COUNT_MAX: usize = 100;

fn parse_object(text: &str) -> std::result::Result<Members<'_>, String> {
    let remedy = match text.trim_start().as_bytes().first() {
        Some(b'{') => "each line must hold one complete object, as `jq -c .` prints it",
        Some(b'[') => "each row must be an object with named members",
        _ => "remove the line, or pass --format csv if the input is CSV",
    };
    if !text.trim_start().starts_with('{') {
        return Err(format!("{} is not a JSON object; {remedy}", excerpt(text)));
    }
    object::parse(text).map_err(|error| {
        let cause = error.to_string().replace(" at line 1 column ", " at column ");
        format!("{} is not valid JSON ({cause}); {remedy}", excerpt(text))
    })
}

/// Reads the rows of a JSON Lines input.
pub(super) struct Reader<'a> {
    pub(super) lines: Lines,
    notify: Notify<'a>,
    ignored_names: HashSet<String>,
    settings: Settings,
    /// `None` until the first row has decided it.
    layout: Option<Layout>,
}

impl<'a> Reader<'a> {
    pub(super) fn open(lines: Lines, options: &InputOptions, notify: Notify<'a>) -> Result<Self> {
        let (lines, layout) = (lines.split_array(notify)?, Layout::of_flags(options));
        let (ignored_names, settings) = Default::default();
        Ok(Reader { lines, notify, ignored_names, settings, layout })
    }

    /// Returns the next row that is not skipped, or `None` at the end.
    pub(super) fn next(
        &mut self,
        options: &InputOptions,
        tallies: &mut Tallies,
    ) -> Result<Option<Row>> {
        loop {
            let mut bytes = Vec::new();
            if !self.lines.append(&mut bytes)? {
                return Ok(None);
            }
            let line = self.lines.number;
            if line < options.from_line {
                // A list of entries must not continue as a table, at the row that made it fail.
                if line == 1
                    && let Ok(members) = to_text(&bytes).and_then(parse_object)
                {
                    let layout = Layout::of_names(members.iter().map(|it| &it.0), options);
                    self.layout = self.layout.or((layout == Layout::Entries).then_some(layout));
                }
                tallies.before_start.add(line);
                continue;
            }
            let error = |message| InputError::new(line, message);
            // Files that were concatenated can each start with a byte order mark.
            let text = to_text(&bytes).map_err(error)?.trim_start_matches('\u{feff}').trim_end();
            if text.is_empty() {
                tallies.blank.add(line);
                continue;
            }
            let mut fields = Fields::new(options, line);
            let members = parse_object(text).map_err(error)?;
            let layout = *self.layout.get_or_insert_with(|| {
                let layout = Layout::of_names(members.iter().map(|it| &it.0), options);
                layout.report(options, self.notify);
                layout
            });
            for (name, member) in members {
                match layout.field(&name, options) {
                    Some(field) => {
                        self.settings.report(field, options, self.notify);
                        add_member(&mut fields, field, &name, member).map_err(error)?;
                    }
                    None if layout == Layout::Table => {}
                    None => self.ignore_member(&name, options).map_err(error)?,
                }
            }
            if layout == Layout::Table {
                fields.insert(Field::Value, text.trim_start().to_owned());
            }
            return fields.into_row(line).map(Some);
        }
    }

    fn ignore_member(
        &mut self,
        name: &str,
        options: &InputOptions,
    ) -> std::result::Result<(), String> {
        if !options.ignore_unknown {
            return Err(unknown_field("member", name));
        }
        if self.ignored_names.len() < REPORTED_NAME_COUNT_MAX
            && self.ignored_names.insert(excerpt(name))
        {
            (self.notify)(&format!("ignoring the member {}", excerpt(name)));
        }
        Ok(())
    }
}

fn add_member(
    fields: &mut Fields<'_>,
    field: Field,
    name: &str,
    member: Member<'_>,
) -> std::result::Result<(), String> {
    let is_key = matches!(field, Field::Key | Field::Sort);
    let is_integer = |json: &str| is_digits(json.strip_prefix('-').unwrap_or(json));
    let not_text = |found: &str, remedy: &str| {
        let expected = if is_key { "a string or an integer" } else { "a string" };
        Err(format!("{} must be {expected}, but is {found}; {remedy}", excerpt(name)))
    };
    let text = match member {
        Member::Text(text) => text.into_owned(),
        Member::Null if !field.is_data() || field == Field::Sort => String::new(),
        Member::Null => return not_text("null", "write a string, or remove the line"),
        // Other numbers have several spellings, such as 1.0 and 1e0, which would be different keys.
        Member::Json(json) if field == Field::Value || is_key && is_integer(json) => json.into(),
        Member::Json(json) if field.is_data() => {
            return not_text(&excerpt(json), "write it as a string");
        }
        Member::Json(json) => match json.parse::<f64>() {
            // The debug format keeps a decimal point, so 1.7e12 does not pass for an exact time.
            Ok(number) if !is_integer(json) => format!("{number:?}"),
            _ => json.into(),
        },
    };
    match fields.insert(field, text) {
        true => Ok(()),
        false => Err(format!("the member {} appears twice; remove one", excerpt(name))),
    }
}
