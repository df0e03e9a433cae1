//! The first stage of validation: the constraints of DynamoDB's service model, whose violations
//! are reported together. Nothing is allocated for a valid request.

use super::error::{Error, Result};
use super::input::{Object, excerpt};
use std::borrow::Cow;
use std::fmt::Display;
use std::ops::RangeInclusive;

const VIOLATION_COUNT_MAX: usize = 10;
const NAME_LENGTH_MAX: usize = 255;
const ARN_BYTES_MAX: usize = 1024;

/// Collects violations. A `path` is DynamoDB's name for a parameter, such as `limit` or
/// `keySchema.1.member.keyType`. Only [`Constraints::required`] rejects an absent value.
#[derive(Default)]
pub(crate) struct Constraints {
    violations: Vec<String>,
}

impl Constraints {
    /// Returns the result of `check`, unless it has found violations.
    pub(crate) fn check<T>(check: impl FnOnce(&mut Constraints) -> T) -> Result<T> {
        let mut constraints = Constraints::default();
        let result = check(&mut constraints);
        constraints.finish().map(|()| result)
    }

    #[cold]
    fn push(&mut self, path: &dyn Display, value: &str, constraint: &dyn Display) {
        if self.violations.len() < VIOLATION_COUNT_MAX {
            self.violations.push(format!(
                "Value {value}at '{}' failed to satisfy constraint: {constraint}",
                excerpt(path)
            ));
        }
    }

    /// Records a violation of `constraint`, such as "Member must ...".
    pub(crate) fn fail(
        &mut self,
        path: impl Display,
        value: impl Display,
        constraint: impl Display,
    ) {
        self.push(&path, &format!("'{}' ", excerpt(&value)), &constraint);
    }

    /// Like [`Constraints::fail`], for the messages in which DynamoDB omits the value.
    pub(crate) fn fail_unquoted(&mut self, path: impl Display, constraint: impl Display) {
        self.push(&path, "", &constraint);
    }

    /// Records a violation if `value` is absent, and returns it.
    pub(crate) fn required<T>(&mut self, path: impl Display, value: Option<T>) -> Option<T> {
        if value.is_none() {
            self.push(&path, "null ", &"Member must not be null");
        }
        value
    }

    fn bound(
        &mut self,
        [path, shown]: [&dyn Display; 2],
        noun: &str,
        [actual, min, max]: [i128; 3],
    ) {
        if !(min..=max).contains(&actual) {
            let (side, limit) = if actual < min { ("greater", min) } else { ("less", max) };
            self.fail(
                path,
                shown,
                format!("Member must have {noun} {side} than or equal to {limit}"),
            );
        }
    }

    /// Checks the `length` of a list or map, which a message quotes as `shown`.
    pub(crate) fn length(
        &mut self,
        path: impl Display,
        shown: impl Display,
        length: usize,
        allowed: RangeInclusive<usize>,
    ) {
        let numbers = [length, *allowed.start(), *allowed.end()];
        self.bound([&path, &shown], "length", numbers.map(|it| it as i128));
    }

    /// Checks the number of characters of a string.
    pub(crate) fn text(
        &mut self,
        path: impl Display,
        text: Option<&str>,
        allowed: RangeInclusive<usize>,
    ) {
        if let Some(text) = text {
            self.length(path, text, text.chars().count(), allowed);
        }
    }

    pub(crate) fn range(
        &mut self,
        path: impl Display,
        value: Option<i64>,
        allowed: RangeInclusive<i64>,
    ) {
        if let Some(value) = value {
            let numbers = [value, *allowed.start(), *allowed.end()];
            self.bound([&path, &value], "value", numbers.map(i128::from));
        }
    }

    /// Checks an enumeration, and returns the element of `names` that equals `value`.
    pub(crate) fn one_of(
        &mut self,
        path: impl Display,
        value: Option<&str>,
        names: &[&'static str],
    ) -> Option<&'static str> {
        let value = value?;
        let found = names.iter().copied().find(|it| *it == value);
        if found.is_none() {
            self.fail(
                path,
                value,
                format!("Member must satisfy enum value set: [{}]", names.join(", ")),
            );
        }
        found
    }

    /// Checks the name of an index or a table.
    pub(crate) fn name(&mut self, path: impl Display, name: Option<&str>) {
        let Some(name) = name else { return };
        let is_allowed = |it: u8| it.is_ascii_alphanumeric() || matches!(it, b'_' | b'.' | b'-');
        if name.is_empty() || !name.bytes().all(is_allowed) {
            self.fail(
                &path,
                name,
                "Member must satisfy regular expression pattern: [a-zA-Z0-9_.-]+",
            );
        }
        self.text(path, Some(name), 3..=NAME_LENGTH_MAX);
    }

    /// Checks the required name or ARN of a table, and returns the name.
    pub(crate) fn table_name<'a>(
        &mut self,
        path: impl Display,
        value: Option<Cow<'a, str>>,
    ) -> Cow<'a, str> {
        let Some(value) = self.required(&path, value) else { return Cow::default() };
        let name = table_of_arn(&value).map(|it| it.to_owned().into()).unwrap_or(value);
        match name.is_empty() {
            true => self.length(path, "", 0, 1..=ARN_BYTES_MAX),
            false => self.name(path, Some(&name)),
        }
        name
    }

    /// Fails if any constraint was violated.
    pub(crate) fn finish(self) -> Result<()> {
        let count = self.violations.len();
        if count == 0 {
            return Ok(());
        }
        let plural = if count == 1 { "" } else { "s" };
        let violations = self.violations.join("; ");
        Err(Error::validation(format!("{count} validation error{plural} detected: {violations}")))
    }
}

/// Returns the table that `TableName` names. DynamoDB checks it before all other parameters.
pub(crate) fn table_name<'a>(input: &Object<'a>) -> Result<Cow<'a, str>> {
    let mut constraints = Constraints::default();
    let name = constraints.table_name("tableName", input.string("TableName")?);
    constraints.finish().map(|()| name)
}

/// Returns what follows `table/` in `arn:PARTITION:dynamodb:REGION:ACCOUNT:table/`.
pub(crate) fn table_of_arn(arn: &str) -> Option<&str> {
    let mut fields = arn.strip_prefix("arn:")?.splitn(5, ':');
    if arn.len() > ARN_BYTES_MAX || fields.nth(1)? != "dynamodb" {
        return None;
    }
    fields.nth(2)?.strip_prefix("table/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violations_are_reported_together() {
        let mut constraints = Constraints::default();
        constraints.required("key", None::<u8>);
        constraints.range("limit", Some(9), 1..=9);
        constraints.range("limit", Some(10), 1..=9);
        assert_eq!(
            constraints.finish().unwrap_err().message,
            "2 validation errors detected: Value null at 'key' failed to satisfy constraint: \
             Member must not be null; Value '10' at 'limit' failed to satisfy constraint: Member \
             must have value less than or equal to 9"
        );
    }

    #[test]
    fn message_is_bounded() {
        let (mut constraints, long) = (Constraints::default(), "€".repeat(20_000));
        (0..100).for_each(|_| constraints.name(&long, Some(&long)));
        assert!(constraints.finish().unwrap_err().message.len() < 25_000);
    }

    #[test]
    fn only_the_arn_of_a_table_names_it() {
        for (value, is_valid) in [
            ("arn:aws:dynamodb:eu-west-1:1:table/abc", true),
            ("arn:aws:dynamodb:eu-west-1:1:table/abc/index/def", false),
            ("arn:aws:s3:eu-west-1:1:table/abc", false),
            ("arn:aws:dynamodb:table/abc", false),
        ] {
            let mut constraints = Constraints::default();
            let name = constraints.table_name("tableName", Some(value.into()));
            assert_eq!((constraints.finish().is_ok(), name == "abc"), (is_valid, is_valid));
        }
    }
}
