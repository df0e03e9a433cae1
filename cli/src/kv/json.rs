//! Reads JSON objects strictly, with errors in the terms of JSON.
//!
//! A null is never taken for an absent member: tools such as `jq` produce it for a missing field,
//! and a default in its place would change the meaning of a write.

use crate::base::exit::{CommandError, Exit, Result};
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;
use std::fmt;

/// A JSON value. Unlike [`Value`], it keeps repeated members, so that they can be rejected.
#[derive(serde::Deserialize)]
#[serde(untagged)]
pub(super) enum Json {
    Object(Object),
    Array(Vec<Json>),
    Scalar(Value),
}

/// The members of an object that have not been taken yet.
pub(super) struct Object(Vec<(String, Json)>);

/// Returns the error for a mistake in the input.
pub(super) fn mistake(message: impl Into<String>) -> CommandError {
    Exit::Failed.with_message(message.into())
}

impl Json {
    /// Requires an object whose members are among `names`, not repeated and not null.
    pub(super) fn into_object(self, names: &[&str]) -> Result<Object> {
        let Json::Object(object) = self else { return Err(mistake("not a JSON object")) };
        for (index, (name, value)) in object.0.iter().enumerate() {
            if !names.contains(&name.as_str()) {
                return Err(mistake(format!("{name:?} is not one of {}", list(names))));
            }
            if object.0[..index].iter().any(|(earlier, _)| earlier == name) {
                return Err(mistake(format!("{name:?} appears twice")));
            }
            if matches!(value, Json::Scalar(Value::Null)) {
                return Err(mistake(format!("{name:?} must not be null")));
            }
        }
        Ok(object)
    }
}

impl Object {
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|it| it.0 == name)
    }

    /// Returns the only one of `names` that is a member.
    pub(super) fn one_of<'a>(&self, names: &[&'a str]) -> Result<&'a str> {
        let present: Vec<&str> = names.iter().copied().filter(|name| self.has(name)).collect();
        match present[..] {
            [name] => Ok(name),
            [] => Err(mistake(format!("one of {} is required", list(names)))),
            _ => Err(mistake(format!("only one of {} is allowed", list(&present)))),
        }
    }

    /// Returns the name of a member that has not been taken.
    pub(super) fn remaining(&self) -> Option<&str> {
        self.0.first().map(|(name, _)| name.as_str())
    }

    fn take(&mut self, name: &str) -> Option<Json> {
        let index = self.0.iter().position(|it| it.0 == name)?;
        Some(self.0.remove(index).1)
    }

    /// Takes an array, which is empty if the member is absent.
    pub(super) fn take_array(&mut self, name: &str) -> Result<Vec<Json>> {
        match self.take(name) {
            None => Ok(Vec::new()),
            Some(Json::Array(items)) => Ok(items),
            Some(_) => Err(mistake(format!("{name:?} must be an array"))),
        }
    }

    /// Takes a scalar that `convert` accepts. `kind` describes such values.
    pub(super) fn take_scalar<T>(
        &mut self,
        name: &str,
        kind: &str,
        convert: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>> {
        let converted = match self.take(name) {
            None => return Ok(None),
            Some(Json::Scalar(value)) => convert(&value),
            Some(_) => None,
        };
        converted.map(Some).ok_or_else(|| mistake(format!("{name:?} must be {kind}")))
    }

    pub(super) fn take_string(&mut self, name: &str) -> Result<Option<String>> {
        self.take_scalar(name, "a string", |value| value.as_str().map(str::to_owned))
    }
}

/// Formats names as `"a", "b" and "c"`.
fn list(names: &[&str]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    match &quoted[..] {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => quoted.concat(),
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Object, D::Error> {
        deserializer.deserialize_map(Object(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Object {
    type Value = Object;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> std::result::Result<Object, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
