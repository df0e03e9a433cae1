//! Reads the nested parameters of table and stream operations, and checks their constraints. It
//! allocates for each parameter, so item operations use [`Constraints`] directly.

use crate::base::constraints::Constraints;
use crate::base::error::{Error, Result};
use crate::base::input::{Json, Object};
use std::borrow::Cow;
use std::ops::RangeInclusive;

/// No valid list is longer. Below this length, DynamoDB's own limits give better messages.
const LIST_LENGTH_MAX: usize = 192;

/// One object of a request. A value that violates a constraint may be replaced by any other,
/// because [`Parameters::read`] then fails.
pub(super) struct Parameters<'a> {
    pub(super) input: &'a Object<'a>,
    pub(super) constraints: &'a mut Constraints,
    /// The start of each member's path.
    prefix: String,
}

type Reader<T> = fn(&mut Parameters<'_>) -> Result<T>;

impl<'a> Parameters<'a> {
    /// Returns the result of `read`, unless it has found violations.
    pub(super) fn read<T>(input: &Object<'_>, read: Reader<T>) -> Result<T> {
        let mut constraints = Constraints::default();
        let result =
            read(&mut Parameters { input, constraints: &mut constraints, prefix: String::new() })?;
        constraints.finish().map(|()| result)
    }

    /// Returns DynamoDB's name for a member, such as `keySchema.1.member.keyType`.
    pub(super) fn path(&self, member: &str) -> String {
        format!("{}{}{}", self.prefix, member[..1].to_ascii_lowercase(), &member[1..])
    }

    pub(super) fn require(&mut self, members: &[&str]) {
        for member in members {
            self.constraints.required(self.path(member), self.input.get(member));
        }
    }

    /// Fails if one of `members` is present. Ignoring them would mislead the client.
    pub(super) fn refuse(&self, members: &[&str]) -> Result<()> {
        match members.iter().find(|it| self.input.get(it).is_some()) {
            Some(member) => Err(Error::validation(format!("Treering does not support {member}"))),
            None => Ok(()),
        }
    }

    fn checked_text(
        &mut self,
        path: String,
        json: Json<'_>,
        length: RangeInclusive<usize>,
    ) -> Result<String> {
        let text = json.string()?;
        self.constraints.text(path, Some(&text), length.clone());
        Ok(text.chars().take(*length.end()).collect())
    }

    pub(super) fn text(
        &mut self,
        member: &str,
        length: RangeInclusive<usize>,
    ) -> Result<Option<String>> {
        self.input
            .get(member)
            .map(|it| self.checked_text(self.path(member), it, length))
            .transpose()
    }

    pub(super) fn required_text(
        &mut self,
        member: &str,
        length: RangeInclusive<usize>,
    ) -> Result<String> {
        self.require(&[member]);
        Ok(self.text(member, length)?.unwrap_or_default())
    }

    /// Reads the name of a table or an index.
    pub(super) fn name(&mut self, member: &str) -> Result<Option<String>> {
        let name = self.input.string(member)?;
        self.constraints.name(self.path(member), name.as_deref());
        Ok(name.filter(|it| it.len() <= 255).map(Cow::into_owned))
    }

    pub(super) fn one_of(
        &mut self,
        member: &str,
        names: &[&'static str],
    ) -> Result<Option<&'static str>> {
        Ok(self.constraints.one_of(self.path(member), self.input.string(member)?.as_deref(), names))
    }

    pub(super) fn integer(
        &mut self,
        member: &str,
        allowed: RangeInclusive<i64>,
    ) -> Result<Option<i64>> {
        let value = self.input.integer(member)?;
        self.constraints.range(self.path(member), value, allowed);
        Ok(value)
    }

    /// Reads `Limit`, whose default is its maximum.
    pub(super) fn limit(&mut self, max: i64) -> Result<usize> {
        Ok(self.integer("Limit", 1..=max)?.unwrap_or(max) as usize)
    }

    fn nested<T>(&mut self, path: String, json: Json<'_>, read: Reader<T>) -> Result<T> {
        let input = &if json.is_null() { Object::default() } else { json.object()? };
        read(&mut Parameters { input, constraints: self.constraints, prefix: path + "." })
    }

    pub(super) fn object<T>(&mut self, member: &str, read: Reader<T>) -> Result<Option<T>> {
        self.input.get(member).map(|it| self.nested(self.path(member), it, read)).transpose()
    }

    /// Returns the elements of a list, each with its path.
    fn elements(
        &mut self,
        member: &str,
        count: RangeInclusive<usize>,
    ) -> Result<Option<Vec<(String, Json<'a>)>>> {
        let Some(json) = self.input.get(member) else { return Ok(None) };
        let (path, elements) = (self.path(member), json.list()?);
        self.constraints.length(&path, json.0, elements.len(), count.clone());
        let paths = (1..=*count.end()).map(|number| format!("{path}.{number}.member"));
        Ok(Some(paths.zip(elements).collect()))
    }

    pub(super) fn objects<T>(&mut self, member: &str, read: Reader<T>) -> Result<Option<Vec<T>>> {
        let Some(elements) = self.elements(member, 0..=LIST_LENGTH_MAX)? else { return Ok(None) };
        let mut objects = Vec::new();
        for (path, json) in elements {
            objects.push(self.nested(path, json, read)?);
        }
        Ok(Some(objects))
    }

    pub(super) fn texts(
        &mut self,
        member: &str,
        count: RangeInclusive<usize>,
        length: RangeInclusive<usize>,
    ) -> Result<Option<Vec<String>>> {
        let Some(elements) = self.elements(member, count)? else { return Ok(None) };
        elements
            .into_iter()
            .map(|(path, json)| self.checked_text(path, json, length.clone()).map(Some))
            .collect()
    }
}
