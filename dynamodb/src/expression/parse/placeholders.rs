//! `ExpressionAttributeNames` and `ExpressionAttributeValues`.

use super::lexer::is_word_byte;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::{Json, Object, excerpt};
use crate::value::{Value, check_name};
use std::borrow::Cow;

pub(super) const NAMES: &str = "ExpressionAttributeNames";
pub(super) const VALUES: &str = "ExpressionAttributeValues";

const KEY_BYTES_MAX: usize = 255;
/// DynamoDB's limit on all names and values, with their keys.
const TOTAL_BYTES_MAX: usize = 2 << 20;
const COPIED_BYTES_MAX: usize = 4 << 20;

struct Entry<'a> {
    key: Cow<'a, str>,
    json: Json<'a>,
    /// The first use takes the parsed value, and later uses parse it again.
    value: Option<Value>,
    is_used: bool,
}

pub(super) struct Placeholders<'a> {
    /// The names, which start with `#`, and the values, which start with `:`, sorted by key.
    entries: Vec<Entry<'a>>,
    total_bytes: usize,
    /// The JSON of the repeated placeholders of the whole request.
    copied_bytes: &'a mut usize,
}

/// Returns the members of `parameter`, whose keys must start with `sigil`.
fn members<'a>(input: &Object<'a>, parameter: &str, sigil: char) -> Result<Object<'a>> {
    let Some(members) = input.object(parameter)? else { return Ok(Object::default()) };
    if members.0.is_empty() {
        return Err(Error::validation(format!("{parameter} must not be empty")));
    }
    let is_word = |word: &str| !word.is_empty() && word.as_bytes().iter().all(is_word_byte);
    for (key, _) in &members.0 {
        let problem = match key.len() {
            0 => "The expression attribute map contains an empty key;".into(),
            1..=KEY_BYTES_MAX if key.strip_prefix(sigil).is_some_and(is_word) => continue,
            1..=KEY_BYTES_MAX => format!("Syntax error; key: \"{key}\""),
            size => format!(
                "The expression attribute map contains a key that is too long; size of key: {size}"
            ),
        };
        return Err(Error::validation(format!("{parameter} contains invalid key: {problem}")));
    }
    Ok(members)
}

fn invalid_value(parameter: &str, key: &str, error: Error) -> Error {
    match error.kind {
        ErrorKind::Validation => Error::validation(format!(
            "{parameter} contains invalid value: {} for key {key}",
            error.message
        )),
        _ => error,
    }
}

impl<'a> Placeholders<'a> {
    pub(super) fn new(copied_bytes: &'a mut usize) -> Placeholders<'a> {
        Placeholders { entries: Vec::new(), total_bytes: 0, copied_bytes }
    }

    pub(super) fn read_names(&mut self, input: &Object<'a>) -> Result<()> {
        for (key, json) in members(input, NAMES, '#')?.0 {
            let name = json.string()?;
            let checked = match name.is_empty() {
                true => Err(Error::validation("Empty attribute name")),
                false => check_name(&name),
            };
            checked.map_err(|it| invalid_value(NAMES, &key, it))?;
            self.push(name.len(), Entry { key, json, value: None, is_used: false })?;
        }
        self.sort();
        Ok(())
    }

    /// Fails with `too_large` if a value exceeds the size of an item.
    pub(super) fn read_values(
        &mut self,
        input: &Object<'a>,
        too_large: fn() -> Error,
    ) -> Result<()> {
        for (key, json) in members(input, VALUES, ':')?.0 {
            let value = Value::parse_bounded(json).map_err(|it| invalid_value(VALUES, &key, it))?;
            let value = value.ok_or_else(too_large)?;
            self.push(value.size(), Entry { key, json, value: Some(value), is_used: false })?;
        }
        self.sort();
        Ok(())
    }

    fn push(&mut self, size: usize, entry: Entry<'a>) -> Result<()> {
        self.total_bytes += entry.key.len() + size;
        if self.total_bytes > TOTAL_BYTES_MAX {
            let message = format!("Combined size of {NAMES} and {VALUES} exceeds max size of 2 MB");
            return Err(Error::validation(message));
        }
        self.entries.push(entry);
        Ok(())
    }

    /// Keeps the last of the entries that share a key.
    fn sort(&mut self) {
        self.entries.reverse();
        self.entries.sort_by(|left, right| left.key.cmp(&right.key));
        self.entries.dedup_by(|left, right| left.key == right.key);
    }

    fn use_entry(&mut self, key: &str, undefined: &str) -> Result<&mut Entry<'a>> {
        let Ok(at) = self.entries.binary_search_by(|it| (*it.key).cmp(key)) else {
            return Err(Error::validation(format!("{undefined}: {}", excerpt(&key))));
        };
        let entry = &mut self.entries[at];
        if std::mem::replace(&mut entry.is_used, true) {
            *self.copied_bytes += entry.json.0.len();
        }
        if *self.copied_bytes > COPIED_BYTES_MAX {
            return Err(Error::validation(format!(
                "Repeated placeholders expand to more than 4 MB; use {key} less often"
            )));
        }
        Ok(entry)
    }

    pub(super) fn name(&mut self, key: &str) -> Result<String> {
        let undefined =
            "An expression attribute name used in the document path is not defined; attribute name";
        self.use_entry(key, undefined)?.json.string().map(Cow::into_owned)
    }

    pub(super) fn value(&mut self, key: &str) -> Result<Value> {
        let undefined =
            "An expression attribute value used in expression is not defined; attribute value";
        let entry = self.use_entry(key, undefined)?;
        entry.value.take().map_or_else(|| Value::parse(entry.json), Ok)
    }

    pub(super) fn check_all_used(&self) -> Result<()> {
        for (parameter, sigil) in [(NAMES, '#'), (VALUES, ':')] {
            let unused = self.entries.iter().filter(|it| !it.is_used && it.key.starts_with(sigil));
            let keys: Vec<&str> = unused.map(|it| &*it.key).collect();
            if !keys.is_empty() {
                return Err(Error::validation(format!(
                    "Value provided in {parameter} unused in expressions: keys: {{{}}}",
                    excerpt(&keys.join(", "))
                )));
            }
        }
        Ok(())
    }
}
