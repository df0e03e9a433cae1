//! Splits a JSON object into its members, without interpreting their values.
//!
//! Numbers thus keep all their digits, and nested values cost no memory.

use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// The maximum number of cells or members in a row. Spreadsheets have this many columns.
pub(super) const FIELD_COUNT_MAX: usize = 16_384;

/// The value of a member.
pub(super) enum Member<'a> {
    Text(Cow<'a, str>),
    Null,
    /// A number, a Boolean, an array or an object, as it was written.
    Json(&'a str),
}

/// The members of an object in their order. Unlike a map, it keeps duplicates.
pub(super) type Members<'a> = Vec<(String, Member<'a>)>;

impl Member<'_> {
    /// Returns the content of a string, nothing for null, and any other value as JSON.
    pub(super) fn as_text(&self) -> &str {
        match self {
            Member::Text(text) => text,
            Member::Null => "",
            Member::Json(json) => json,
        }
    }
}

/// Parses text that consists of exactly one object.
pub(super) fn parse(text: &str) -> serde_json::Result<Members<'_>> {
    let mut parser = serde_json::Deserializer::from_str(text);
    let members = parser.deserialize_map(ObjectVisitor)?;
    parser.end().map(|()| members)
}

/// Returns `text` as a JSON string.
pub(super) fn quote(text: &str) -> String {
    serde_json::to_string(text).expect("a string can be serialized")
}

/// Compares the names of columns or members, ignoring letter case and surrounding spaces.
pub(super) fn is_same_name(one: &str, other: &str) -> bool {
    one.trim().to_lowercase() == other.trim().to_lowercase()
}

struct ObjectVisitor;

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = Members<'de>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Members<'de>, A::Error> {
        let mut members = Vec::new();
        while let Some((name, value)) = object.next_entry::<String, &RawValue>()? {
            if members.len() == FIELD_COUNT_MAX {
                return Err(A::Error::custom(format!("more than {FIELD_COUNT_MAX} members")));
            }
            let member = match value.get() {
                "null" => Member::Null,
                json if !json.starts_with('"') => Member::Json(json),
                json if memchr::memchr(b'\\', json.as_bytes()).is_none() => {
                    Member::Text(json[1..json.len() - 1].into())
                }
                json => Member::Text(
                    serde_json::from_str(json)
                        .map_err(|_| A::Error::custom("unpaired surrogate in a string"))?,
                ),
            };
            members.push((name, member));
        }
        Ok(members)
    }
}
