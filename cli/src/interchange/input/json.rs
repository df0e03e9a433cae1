//! Reads rows from JSON Lines: one object per line.

use super::lines::{Lines, to_text};
use super::row::{FIELD_COUNT_MAX, Field, Fields, Row, unknown_field};
use super::{InputError, InputOptions, Notify, Result, Tallies, excerpt};
use serde::de::{Deserialize, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::collections::HashSet;
use std::fmt;

/// The number of ignored members that are reported by name.
const REPORTED_NAME_COUNT_MAX: usize = 100;

/// The value of a member. Arrays and objects are skipped, because they can take many times their
/// size in memory.
enum Member {
    Text(String),
    /// A number or a Boolean, as text.
    Literal(String),
    Null,
    Nested,
}

struct MemberVisitor;

type Visited<T, E> = std::result::Result<T, E>;

impl<'de> Visitor<'de> for MemberVisitor {
    type Value = Member;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_str<E>(self, text: &str) -> Visited<Member, E> {
        Ok(Member::Text(text.to_owned()))
    }

    fn visit_bool<E>(self, value: bool) -> Visited<Member, E> {
        Ok(Member::Literal(value.to_string()))
    }

    fn visit_u64<E>(self, number: u64) -> Visited<Member, E> {
        Ok(Member::Literal(number.to_string()))
    }

    fn visit_i64<E>(self, number: i64) -> Visited<Member, E> {
        Ok(Member::Literal(number.to_string()))
    }

    fn visit_f64<E>(self, number: f64) -> Visited<Member, E> {
        // The debug format keeps a decimal point, so 1.7e12 does not pass for an exact time.
        Ok(Member::Literal(format!("{number:?}")))
    }

    fn visit_unit<E>(self) -> Visited<Member, E> {
        Ok(Member::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, array: A) -> Visited<Member, A::Error> {
        IgnoredAny.visit_seq(array).map(|_| Member::Nested)
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Visited<Member, A::Error> {
        IgnoredAny.visit_map(object).map(|_| Member::Nested)
    }
}

impl<'de> Deserialize<'de> for Member {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Visited<Member, D::Error> {
        deserializer.deserialize_any(MemberVisitor)
    }
}

/// Collects the members of an object. Unlike a map, it keeps duplicates.
struct ObjectVisitor;

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = Vec<(String, Member)>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Visited<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = object.next_entry()? {
            if members.len() == FIELD_COUNT_MAX {
                return Err(A::Error::custom(format!("more than {FIELD_COUNT_MAX} members")));
            }
            members.push(member);
        }
        Ok(members)
    }
}

fn parse_object(text: &str) -> std::result::Result<Vec<(String, Member)>, String> {
    let remedy = match text.trim_start().as_bytes().first() {
        Some(b'{') => "each line must hold one complete object, as `jq -c .` prints it",
        Some(b'[') => "convert an array to one object per line with `jq -c '.[]'`",
        _ => "remove the line, or pass --format csv if the input is CSV",
    };
    if !text.trim_start().starts_with('{') {
        return Err(format!("{} is not a JSON object; {remedy}", excerpt(text)));
    }
    let mut parser = serde_json::Deserializer::from_str(text);
    let members = parser.deserialize_map(ObjectVisitor);
    members.and_then(|members| parser.end().map(|()| members)).map_err(|error| {
        let cause = error.to_string().replace(" at line 1 column ", " at column ");
        format!("{} is not valid JSON ({cause}); {remedy}", excerpt(text))
    })
}

/// Reads the rows of a JSON Lines input.
pub(super) struct Reader<'a> {
    pub(super) lines: Lines,
    notify: Notify<'a>,
    ignored_names: HashSet<String>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(lines: Lines, notify: Notify<'a>) -> Reader<'a> {
        Reader { lines, notify, ignored_names: HashSet::new() }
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
            for (name, member) in parse_object(text).map_err(error)? {
                self.add_member(&mut fields, &name, member, options).map_err(error)?;
            }
            return fields.into_row(line).map(Some);
        }
    }

    fn add_member(
        &mut self,
        fields: &mut Fields<'_>,
        name: &str,
        member: Member,
        options: &InputOptions,
    ) -> std::result::Result<(), String> {
        let Some(field) = Field::find(name, options) else {
            if !options.ignore_unknown {
                return Err(unknown_field("member", name));
            }
            if self.ignored_names.len() < REPORTED_NAME_COUNT_MAX
                && self.ignored_names.insert(excerpt(name))
            {
                (self.notify)(&format!("ignoring the member {}", excerpt(name)));
            }
            return Ok(());
        };
        let not_text = |found: &str, remedy: &str| {
            Err(format!("{} must be a string, but is {found}; {remedy}", excerpt(name)))
        };
        let text = match member {
            Member::Text(text) => text,
            Member::Literal(text) if !field.is_data() => text,
            Member::Null if !field.is_data() || field == Field::Sort => String::new(),
            Member::Literal(text) => return not_text(&text, "put it in double quotes"),
            Member::Null => return not_text("null", "write a string, or remove the line"),
            Member::Nested => {
                let remedy = "encode it as one, for example with `jq -c '.value |= tojson'`";
                return not_text("an object or array", remedy);
            }
        };
        match fields.insert(field, text) {
            true => Ok(()),
            false => Err(format!("the member {} appears twice; remove one", excerpt(name))),
        }
    }
}
