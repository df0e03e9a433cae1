//! Reads and validates DynamoDB JSON in one pass, which stops at the limits on size and depth.

use super::attribute::{DOCUMENT_BYTES, Item, Value};
use super::limits::{DEPTH_MAX, ITEM_BYTES_MAX, check_name, too_deep, too_large};
use super::number::Number;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::{Json, Text, excerpt};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

impl Item {
    /// Parses an item or a key of a request.
    pub(crate) fn parse(json: Json<'_>) -> Result<Item> {
        Item::parse_bounded(json)?.ok_or_else(too_large)
    }

    /// Like [`Item::parse`], but returns `None` if the size exceeds [`ITEM_BYTES_MAX`].
    pub(crate) fn parse_bounded(json: Json<'_>) -> Result<Option<Item>> {
        Ok(Reader::for_request().run(json.0, Shape::Map)?.and_then(into_item))
    }
}

impl Value {
    /// Parses a value of a request.
    pub(crate) fn parse(json: Json<'_>) -> Result<Value> {
        Value::parse_bounded(json)?.ok_or_else(too_large)
    }

    /// Like [`Value::parse`], but returns `None` if the size exceeds [`ITEM_BYTES_MAX`].
    pub(crate) fn parse_bounded(json: Json<'_>) -> Result<Option<Value>> {
        Reader::for_request().run(json.0, Shape::Typed)
    }
}

/// Reads the attributes that satisfy `keeps`, without the limits on sizes and names.
pub(super) fn read_stored(json: &[u8], keeps: &dyn Fn(&str) -> bool) -> Option<Item> {
    let reader =
        Reader { room_bytes: usize::MAX, checks_names: false, keeps, ..Reader::for_request() };
    into_item(reader.run(str::from_utf8(json).ok()?, Shape::Map).ok()??)
}

fn into_item(value: Value) -> Option<Item> {
    if let Value::M(item) = value { Some(item) } else { None }
}

#[derive(Clone, Copy)]
enum Scalar {
    S,
    N,
    B,
}

/// The JSON that the reader expects next.
#[derive(Clone, Copy)]
enum Shape {
    /// An object whose member names the type, such as `{"N":"1"}`.
    Typed,
    Scalar(Scalar),
    Set(Scalar),
    List,
    Map,
}

enum Stop {
    TooLarge,
    Invalid(Error),
}

struct Reader<'a> {
    room_bytes: usize,
    /// The number of typed values that are open.
    depth: usize,
    checks_names: bool,
    /// Selects the top-level attributes.
    keeps: &'a dyn Fn(&str) -> bool,
    /// Why reading stopped. Serde's errors can carry only text.
    stop: Option<Stop>,
}

fn serialization(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Serialization, message)
}

fn wrong_type_count(problem: &str) -> Error {
    Error::validation(format!(
        "Supplied AttributeValue {problem}, must contain exactly one of the supported datatypes"
    ))
}

fn decode_binary(text: &str) -> Result<Vec<u8>> {
    STANDARD.decode(text).map_err(|_| match text.len() % 4 {
        0 => serialization("Invalid last non-pad Base64 character dectected"),
        _ => serialization(format!(
            "Base64 encoded length is expected a multiple of 4 bytes but found: {}",
            text.len()
        )),
    })
}

/// Reads the member `BOOL` or `NULL`. Like DynamoDB, it accepts a few strings as booleans.
fn read_flag(kind: &str, json: &RawValue) -> Result<Option<Value>> {
    let is_in = |texts: [&str; 4]| texts.iter().any(|it| it.eq_ignore_ascii_case(json.get()));
    let flag = match json.get() {
        "null" => return Ok(None),
        _ if is_in(["true", "\"true\"", "\"yes\"", "\"1\""]) => true,
        _ if is_in(["false", "\"false\"", "\"no\"", "\"0\""]) => false,
        text => Json(text).boolean()?,
    };
    match kind {
        "BOOL" => Ok(Some(Value::Bool(flag))),
        _ if flag => Ok(Some(Value::Null)),
        _ => {
            Err(Error::invalid_parameter("Null attribute value types must have the value of true"))
        }
    }
}

impl Reader<'_> {
    fn for_request() -> Self {
        let keeps = &|_: &str| true;
        Reader { room_bytes: ITEM_BYTES_MAX, depth: 0, checks_names: true, keeps, stop: None }
    }

    /// Returns `None` if the value is too large.
    fn run(mut self, json: &str, shape: Shape) -> Result<Option<Value>> {
        let mut source = serde_json::Deserializer::from_str(json);
        let value = Seed(&mut self, shape).deserialize(&mut source);
        let value = value.and_then(|it| source.end().and_then(|()| self.required(it)));
        match self.stop {
            Some(Stop::TooLarge) => Ok(None),
            Some(Stop::Invalid(error)) => Err(error),
            None => value.map(Some).map_err(|it| serialization(format!("Invalid value: {it}"))),
        }
    }

    #[cold]
    fn stop<E: de::Error>(&mut self, stop: Stop) -> E {
        self.stop = Some(stop);
        E::custom("stopped")
    }

    fn fail<E: de::Error>(&mut self, error: Error) -> E {
        self.stop(Stop::Invalid(error))
    }

    fn charge<E: de::Error>(&mut self, bytes: usize) -> Result<(), E> {
        let room_bytes = self.room_bytes.checked_sub(bytes);
        self.room_bytes = room_bytes.ok_or_else(|| self.stop(Stop::TooLarge))?;
        Ok(())
    }

    fn required<E: de::Error>(&mut self, value: Option<Value>) -> Result<Value, E> {
        value.ok_or_else(|| self.fail(wrong_type_count("is empty")))
    }

    fn scalar<E: de::Error>(&mut self, scalar: Scalar, text: &str) -> Result<Value, E> {
        match scalar {
            Scalar::S => self.charge(text.len()).map(|()| Value::S(text.into())),
            Scalar::N => {
                let number = Number::parse(text).map_err(|it| self.fail(it))?;
                self.charge(number.size()).map(|()| Value::N(number))
            }
            Scalar::B => {
                let padding = text.bytes().rev().take(2).filter(|&it| it == b'=').count();
                self.charge((text.len() - padding) * 3 / 4)?;
                decode_binary(text).map(Value::B).map_err(|it| self.fail(it))
            }
        }
    }

    /// Reads a member of a typed value. Returns `None` if it is null or unknown.
    fn member<'j, A: MapAccess<'j>>(
        &mut self,
        kind: &str,
        json: &mut A,
    ) -> Result<Option<Value>, A::Error> {
        let shape = match kind {
            "S" => Shape::Scalar(Scalar::S),
            "N" => Shape::Scalar(Scalar::N),
            "B" => Shape::Scalar(Scalar::B),
            "SS" => Shape::Set(Scalar::S),
            "NS" => Shape::Set(Scalar::N),
            "BS" => Shape::Set(Scalar::B),
            "L" => Shape::List,
            "M" => Shape::Map,
            "BOOL" | "NULL" => {
                let flag = read_flag(kind, json.next_value()?).map_err(|it| self.fail(it))?;
                return self.charge(flag.as_ref().map_or(0, Value::size)).map(|()| flag);
            }
            _ => return json.next_value().map(|IgnoredAny| None),
        };
        json.next_value_seed(Seed(self, shape))
    }

    fn typed<'j, A: MapAccess<'j>>(&mut self, mut json: A) -> Result<Value, A::Error> {
        if self.depth == DEPTH_MAX {
            return Err(self.fail(too_deep()));
        }
        self.depth += 1;
        let mut found = None;
        while let Some(Text(kind)) = json.next_key()? {
            if let Some(value) = self.member(&kind, &mut json)?
                && found.replace(value).is_some()
            {
                return Err(self.fail(wrong_type_count("has more than one datatypes set")));
            }
        }
        self.depth -= 1;
        self.required(found)
    }

    fn map<'j, A: MapAccess<'j>>(&mut self, mut json: A) -> Result<Value, A::Error> {
        let is_nested = self.depth > 0;
        self.charge(if is_nested { DOCUMENT_BYTES } else { 0 })?;
        let mut entries = Vec::new();
        while let Some(Text(name)) = json.next_key()? {
            if !is_nested && !(self.keeps)(&name) {
                json.next_value::<IgnoredAny>()?;
                continue;
            }
            if self.checks_names {
                check_name(&name).map_err(|it| self.fail(it))?;
            }
            self.charge(name.len() + usize::from(is_nested))?;
            let value = json.next_value_seed(Seed(self, Shape::Typed))?;
            entries.push((name.into_owned(), self.required(value)?));
        }
        if is_nested {
            entries.shrink_to_fit();
        }
        Ok(Value::M(Item::new(entries)))
    }

    fn list<'j, A: SeqAccess<'j>>(&mut self, mut json: A) -> Result<Value, A::Error> {
        self.charge(DOCUMENT_BYTES)?;
        let mut elements = Vec::new();
        while let Some(element) = json.next_element_seed(Seed(self, Shape::Typed))? {
            self.charge(1)?;
            elements.push(self.required(element)?);
        }
        elements.shrink_to_fit();
        Ok(Value::L(elements))
    }

    fn set<'j, A: SeqAccess<'j>>(
        &mut self,
        scalar: Scalar,
        mut json: A,
    ) -> Result<Value, A::Error> {
        let (mut members, mut empty_count) = (Vec::new(), 0);
        // Empty members use no room, so the loop ends at the first duplicate among them.
        while empty_count < 2
            && let Some(member) = json.next_element_seed(Seed(self, Shape::Scalar(scalar)))?
        {
            let member = self.required(member)?;
            empty_count += usize::from(member.size() == 0);
            members.push(member);
        }
        let set = match scalar {
            _ if !members.is_empty() => Value::set(members),
            Scalar::S => Err(Error::invalid_parameter("An string set  may not be empty")),
            Scalar::N => Err(Error::invalid_parameter("An number set  may not be empty")),
            Scalar::B => Err(Error::invalid_parameter("Binary sets should not be empty")),
        };
        set.map_err(|it| self.fail(it))
    }
}

/// Passes the next JSON value to the reader. JSON's null gives `None`.
struct Seed<'r, 'a>(&'r mut Reader<'a>, Shape);

impl<'j> DeserializeSeed<'j> for Seed<'_, '_> {
    type Value = Option<Value>;

    fn deserialize<D: Deserializer<'j>>(self, source: D) -> Result<Option<Value>, D::Error> {
        source.deserialize_any(self)
    }
}

impl<'j> Visitor<'j> for Seed<'_, '_> {
    type Value = Option<Value>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self.1 {
            Shape::Typed | Shape::Map => "an object",
            Shape::Scalar(_) => "a string",
            Shape::Set(_) | Shape::List => "a list",
        })
    }

    fn visit_unit<E>(self) -> Result<Option<Value>, E> {
        Ok(None)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Option<Value>, E> {
        match self.1 {
            Shape::Scalar(scalar) => self.0.scalar(scalar, text).map(Some),
            _ => Err(E::invalid_type(de::Unexpected::Str(&excerpt(&text)), &self)),
        }
    }

    fn visit_seq<A: SeqAccess<'j>>(self, json: A) -> Result<Option<Value>, A::Error> {
        match self.1 {
            Shape::Set(scalar) => self.0.set(scalar, json).map(Some),
            Shape::List => self.0.list(json).map(Some),
            _ => Err(de::Error::invalid_type(de::Unexpected::Seq, &self)),
        }
    }

    fn visit_map<A: MapAccess<'j>>(self, json: A) -> Result<Option<Value>, A::Error> {
        match self.1 {
            Shape::Typed => self.0.typed(json).map(Some),
            Shape::Map => self.0.map(json).map(Some),
            _ => Err(de::Error::invalid_type(de::Unexpected::Map, &self)),
        }
    }
}
