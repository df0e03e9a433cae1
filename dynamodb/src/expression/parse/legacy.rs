//! Compiles the parameters that preceded expressions.

use crate::base::constraints::Constraints;
use crate::base::error::{Error, Result};
use crate::base::input::{Object, excerpt};
use crate::expression::tree::checks::{ORDERED_TYPES, PREFIX_TYPES};
use crate::expression::tree::condition::{Comparator, Condition, Operand};
use crate::expression::tree::path::Path;
use crate::expression::tree::projection::Projection;
use crate::expression::tree::term::{Term, update_too_large};
use crate::expression::tree::update::{Change, Update};
use crate::value::{Value, check_name};
use std::collections::{HashMap, HashSet};
use std::fmt::{self, Display};

/// The JSON of one parameter. It has room for the largest item.
const PARAMETER_BYTES_MAX: usize = 4 << 20;

const OPERATORS: &[&str] = &[
    "IN",
    "NULL",
    "BETWEEN",
    "LT",
    "NOT_CONTAINS",
    "EQ",
    "GT",
    "NOT_NULL",
    "NE",
    "LE",
    "BEGINS_WITH",
    "GE",
    "CONTAINS",
];

/// A member of a parameter that maps attribute names to objects.
struct Entry<'a> {
    parameter: &'a str,
    name: &'a str,
    fields: Object<'a>,
}

fn compile_entries<T>(
    input: &Object<'_>,
    parameter: &str,
    compile: fn(&Entry<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    if input.get(parameter).is_some_and(|json| json.0.len() > PARAMETER_BYTES_MAX) {
        return Err(Error::validation(format!("{parameter} exceeds the maximum size of 4 MiB")));
    }
    let (Object(entries), mut compiled) =
        (input.object(parameter)?.unwrap_or_default(), Vec::new());
    let last: HashMap<_, _> = entries.iter().enumerate().map(|(at, it)| (&it.0, at)).collect();
    for (position, (name, json)) in entries.iter().enumerate() {
        if !json.is_null() && last[name] == position {
            check_name(name)?;
            compiled.push(compile(&Entry { parameter, name, fields: json.object()? })?);
        }
    }
    Ok(compiled)
}

/// The path of a field of an entry, for messages.
struct Location<'a>(&'a Entry<'a>, &'a str);

impl Display for Location<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Location(Entry { parameter, name, .. }, field) = self;
        let camel_case = |name: &str| name[..1].to_ascii_lowercase() + &name[1..];
        write!(formatter, "{}.{name}.member.{}", camel_case(parameter), camel_case(field))
    }
}

impl Entry<'_> {
    fn choice(&self, field: &str, choices: &[&'static str]) -> Result<Option<&'static str>> {
        let text = self.fields.string(field)?;
        Constraints::check(|it| it.one_of(Location(self, field), text.as_deref(), choices))
    }

    fn value_list(&self) -> Result<Option<Vec<Value>>> {
        let list = self.fields.list("AttributeValueList")?;
        list.map(|it| it.into_iter().map(Value::parse).collect()).transpose()
    }
}

fn check_arguments(operator: &str, values: &[Value]) -> Result<()> {
    let (counts, types) = match operator {
        "NULL" | "NOT_NULL" => (0..=0, None),
        "EQ" | "NE" => (1..=1, None),
        "CONTAINS" | "NOT_CONTAINS" => (1..=1, Some(&["S", "N", "B", "BOOL", "NULL"][..])),
        "BEGINS_WITH" => (1..=1, Some(PREFIX_TYPES)),
        "BETWEEN" => (2..=2, Some(ORDERED_TYPES)),
        "IN" => (1..=usize::MAX, Some(ORDERED_TYPES)),
        _ => (1..=1, Some(ORDERED_TYPES)),
    };
    if !counts.contains(&values.len()) {
        let detail = format!("Invalid number of argument(s) for the {operator} ComparisonOperator");
        return Err(Error::invalid_parameter(detail));
    }
    let Some(type_name) = values.first().map(Value::type_name) else { return Ok(()) };
    if values.iter().any(|it| it.type_name() != type_name) {
        let detail = "AttributeValues inside AttributeValueList must be of same type";
        return Err(Error::invalid_parameter(detail));
    }
    if types.is_some_and(|it| !it.contains(&type_name)) {
        return Err(Error::invalid_parameter(format!(
            "ComparisonOperator {operator} is not valid for {type_name} AttributeValue type"
        )));
    }
    if operator == "BETWEEN" && values[0].compare(&values[1]).is_some_and(|it| it.is_gt()) {
        return Err(Error::validation(
            "The BETWEEN condition was provided a range where the lower bound is greater than the \
             upper bound",
        ));
    }
    Ok(())
}

fn comparison(name: &str, operator: &str, values: Vec<Value>) -> Result<Condition> {
    check_arguments(operator, &values)?;
    let subject = Operand::Path(Path::attribute(name));
    let exists = || Condition::Exists(Path::attribute(name));
    let mut operands = values.into_iter().map(Operand::Value);
    let mut next = || operands.next().expect("the count was checked");
    Ok(match operator {
        "EQ" => Condition::Compare(subject, Comparator::Eq, next()),
        "NE" => Condition::Compare(subject, Comparator::Ne, next()),
        "LT" => Condition::Compare(subject, Comparator::Lt, next()),
        "LE" => Condition::Compare(subject, Comparator::Le, next()),
        "GT" => Condition::Compare(subject, Comparator::Gt, next()),
        "GE" => Condition::Compare(subject, Comparator::Ge, next()),
        "BETWEEN" => Condition::Between(subject, next(), next()),
        "BEGINS_WITH" => Condition::BeginsWith(subject, next()),
        "CONTAINS" => Condition::Contains(subject, next()),
        "NOT_CONTAINS" => exists().and(Condition::Contains(subject, next()).negated()),
        "NOT_NULL" => exists(),
        "NULL" => exists().negated(),
        "IN" => Condition::In(subject, operands.collect()),
        _ => unreachable!("there is no other operator"),
    })
}

fn filter_entry(entry: &Entry<'_>) -> Result<Condition> {
    let values = entry.value_list()?.unwrap_or_default();
    let operator = entry.choice("ComparisonOperator", OPERATORS)?;
    Constraints::check(|it| it.required(Location(entry, "ComparisonOperator"), operator))?;
    comparison(entry.name, operator.expect("it is required"), values)
}

fn expected_entry(entry: &Entry<'_>) -> Result<Condition> {
    let name = entry.name;
    let invalid = |detail: &str| {
        Err(Error::invalid_parameter(format!("{detail} for Attribute: {}", excerpt(&name))))
    };
    let operator = entry.choice("ComparisonOperator", OPERATORS)?;
    let value = entry.fields.get("Value").map(Value::parse).transpose()?;
    match (operator, entry.fields.boolean("Exists")?, value, entry.value_list()?) {
        (_, _, Some(_), Some(_)) => invalid("Value and AttributeValueList cannot be used together"),
        (Some(_), Some(_), ..) => invalid("Exists and ComparisonOperator cannot be used together"),
        (Some(operator), _, Some(value), _) => comparison(name, operator, vec![value]),
        (Some(operator), _, _, Some(values)) => comparison(name, operator, values),
        (Some(operator @ ("NULL" | "NOT_NULL")), ..) => comparison(name, operator, Vec::new()),
        (Some(operator), ..) => invalid(&format!(
            "Value or AttributeValueList must be used with ComparisonOperator: {operator}"
        )),
        (.., Some(_)) => invalid("AttributeValueList can only be used with a ComparisonOperator"),
        (_, Some(false), Some(_), _) => invalid("Value cannot be used when Exists is false"),
        (_, Some(false), None, _) => comparison(name, "NULL", Vec::new()),
        (_, _, Some(value), _) => comparison(name, "EQ", vec![value]),
        (_, Some(true), None, _) => invalid("Value must be provided when Exists is true"),
        (_, None, None, _) => invalid("Value must be provided when Exists is null"),
    }
}

fn update_entry(entry: &Entry<'_>) -> Result<(Path, Change)> {
    let action = entry.choice("Action", &["ADD", "DELETE", "PUT"])?.unwrap_or("PUT");
    let parse = |json| Value::parse_bounded(json)?.ok_or_else(update_too_large);
    let change = match (action, entry.fields.get("Value").map(parse).transpose()?) {
        ("PUT", Some(value)) => Change::Set(Term::Value(value)),
        ("ADD", Some(value @ (Value::N(_) | Value::L(_)))) => Change::Add(value),
        ("ADD", Some(value)) if value.is_set() => Change::Add(value),
        ("DELETE", Some(value)) if value.is_set() => Change::Delete(value),
        ("DELETE", None) => Change::Remove,
        (_, Some(value)) => {
            let action = if action == "ADD" { "ADD action" } else { "DELETE action with value" };
            let detail = format!("{action} is not supported for the type {}", value.type_name());
            return Err(Error::invalid_parameter(detail));
        }
        (_, None) => {
            let detail = "Only DELETE action is allowed when no attribute value is specified";
            return Err(Error::invalid_parameter(detail));
        }
    };
    Ok((Path::attribute(entry.name), change))
}

/// Compiles each entry of `Expected`, `QueryFilter`, `ScanFilter` or `KeyConditions`.
pub(super) fn conditions(input: &Object<'_>, parameter: &str) -> Result<Vec<Condition>> {
    let compile = if parameter == "Expected" { expected_entry } else { filter_entry };
    compile_entries(input, parameter, compile)
}

/// Joins the [`conditions`] of `parameter` by the `ConditionalOperator`.
pub(super) fn condition(input: &Object<'_>, parameter: &str) -> Result<Option<Condition>> {
    let text = input.string("ConditionalOperator")?;
    let operator =
        Constraints::check(|it| it.one_of("conditionalOperator", text.as_deref(), &["OR", "AND"]))?;
    let parts = conditions(input, parameter)?;
    match (operator, parts.len()) {
        (Some(_), 0) => {
            Err(Error::validation("ConditionalOperator cannot be used without Filter or Expected"))
        }
        (Some(_), 1) => Err(Error::validation(
            "ConditionalOperator can only be used when Filter or Expected has two or more elements",
        )),
        (Some("OR"), _) => Ok(Some(Condition::Or(parts))),
        _ => Ok(parts.into_iter().reduce(Condition::and)),
    }
}

/// Compiles `AttributeUpdates`.
pub(super) fn update(input: &Object<'_>) -> Result<Option<Update>> {
    let changes = compile_entries(input, "AttributeUpdates", update_entry)?;
    (!changes.is_empty()).then(|| Update::legacy(changes)).transpose()
}

/// Compiles `AttributesToGet`.
pub(super) fn projection(input: &Object<'_>) -> Result<Option<Projection>> {
    let Some(names) = input.list("AttributesToGet")? else { return Ok(None) };
    Constraints::check(|it| it.length("attributesToGet", "[]", names.len(), 1..=usize::MAX))?;
    let (mut paths, mut seen) = (Vec::with_capacity(names.len()), HashSet::new());
    for name in names {
        let name = name.string()?;
        check_name(&name)?;
        paths.push(Path::attribute(&name));
        if let Some(name) = seen.replace(name) {
            let detail = format!("Duplicate value in attribute name: {}", excerpt(&name));
            return Err(Error::invalid_parameter(detail));
        }
    }
    Projection::new(paths).map(Some)
}
