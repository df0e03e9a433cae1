//! Parses all expressions and legacy parameters of a request together.

use super::budget::MemoryBudget;
use super::placeholders::{NAMES, Placeholders, VALUES};
use super::{legacy, resolve};
use crate::base::error::{Error, Result};
use crate::base::input::Object;
use crate::expression::tree::condition::Condition;
use crate::expression::tree::key_condition::KeyCondition;
use crate::expression::tree::projection::Projection;
use crate::expression::tree::term::update_too_large;
use crate::expression::tree::update::Update;

const PROJECTION: &str = "ProjectionExpression";
const CONDITION: &str = "ConditionExpression";
const UPDATE: &str = "UpdateExpression";
const FILTER: &str = "FilterExpression";
const KEY_CONDITION: &str = "KeyConditionExpression";
const LEGACY_KEYS: &str = "KeyConditions";

/// The kind of operation, which determines its parameters. Others are ignored.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Usage {
    Get,
    /// A put, a delete or a condition check.
    Write,
    Update,
    Query,
    Scan,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Expressions {
    /// The condition of a write, or the filter of a read.
    pub(crate) condition: Option<Condition>,
    pub(crate) update: Option<Update>,
    pub(crate) projection: Option<Projection>,
    /// A query has one or two, on distinct attributes.
    pub(crate) key_conditions: Vec<KeyCondition>,
}

impl Usage {
    /// Returns the names of the expressions, in the order that errors list them.
    fn expressions(self) -> &'static [&'static str] {
        match self {
            Usage::Get => &[PROJECTION],
            Usage::Write => &[CONDITION],
            Usage::Update => &[UPDATE, CONDITION],
            Usage::Query => &[PROJECTION, FILTER, KEY_CONDITION],
            Usage::Scan => &[PROJECTION, FILTER],
        }
    }

    fn legacy_parameters(self) -> &'static [&'static str] {
        match self {
            Usage::Get => &["AttributesToGet"],
            Usage::Write => &["Expected", "ConditionalOperator"],
            Usage::Update => &["AttributeUpdates", "Expected", "ConditionalOperator"],
            Usage::Query => &["AttributesToGet", "QueryFilter", "ConditionalOperator", LEGACY_KEYS],
            Usage::Scan => &["AttributesToGet", "ScanFilter", "ConditionalOperator"],
        }
    }

    fn has_expression(self, input: &Object<'_>) -> bool {
        self.expressions().iter().any(|it| input.get(it).is_some())
    }

    /// Checks which parameters are present together.
    pub(crate) fn check_combination(self, input: &Object<'_>) -> Result<()> {
        let has = |name: &&str| input.get(name).is_some();
        let expressions = || self.expressions().iter().copied();
        if self.has_expression(input) {
            let legacy = self.legacy_parameters().iter().copied().filter(has);
            let legacy =
                Vec::from_iter(legacy.filter(|&it| it != LEGACY_KEYS || has(&KEY_CONDITION)));
            if !legacy.is_empty() {
                return Err(Error::validation(format!(
                    "Can not use both expression and non-expression parameters in the same \
                     request: Non-expression parameters: {{{}}} Expression parameters: {{{}}}",
                    legacy.join(", "),
                    Vec::from_iter(expressions().filter(has)).join(", ")
                )));
            }
        } else if has(&NAMES) {
            let message = format!("{NAMES} can only be specified when using expressions");
            return Err(Error::validation(message));
        }
        let users = || expressions().filter(|&it| it != PROJECTION);
        if self != Usage::Get && has(&VALUES) && !users().any(|it| has(&it)) {
            return Err(Error::validation(format!(
                "{VALUES} can only be specified when using expressions: {} {} null",
                Vec::from_iter(users()).join(" and "),
                if users().count() == 1 { "is" } else { "are" }
            )));
        }
        Ok(())
    }
}

impl Expressions {
    /// Parses the parameters, and makes all checks that need neither the schema nor an item.
    pub(crate) fn parse(
        input: &Object<'_>,
        usage: Usage,
        budget: &mut MemoryBudget<'_>,
    ) -> Result<Expressions> {
        usage.check_combination(input)?;
        let mut parsed = match usage.has_expression(input) {
            true => parse_expressions(input, usage, budget)?,
            false => parse_legacy(input, usage)?,
        };
        budget.charge(&parsed.condition)?;
        budget.charge(&parsed.update)?;
        budget.charge(&parsed.projection)?;
        if usage == Usage::Query && parsed.key_conditions.is_empty() {
            parsed.key_conditions = parse_legacy_keys(input)?;
        }
        Ok(parsed)
    }
}

fn value_too_large() -> Error {
    let detail = "Item size has exceeded the maximum allowed size";
    Error::validation(format!("{VALUES} contains invalid value: {detail}"))
}

fn parse_expressions(
    input: &Object<'_>,
    usage: Usage,
    budget: &mut MemoryBudget<'_>,
) -> Result<Expressions> {
    let placeholders = &mut Placeholders::new(&mut budget.copied_bytes);
    placeholders.read_names(input)?;
    match usage {
        Usage::Get => {}
        Usage::Update => placeholders.read_values(input, update_too_large)?,
        _ => placeholders.read_values(input, value_too_large)?,
    }
    let (mut parsed, mut keys) = (Expressions::default(), None);
    let in_order = [UPDATE, CONDITION, KEY_CONDITION, FILTER, PROJECTION].into_iter();
    for name in in_order.filter(|it| usage.expressions().contains(it)) {
        let Some(text) = &input.string(name)? else { continue };
        let outcome = match name {
            UPDATE => resolve::update(text, placeholders).map(|it| parsed.update = Some(it)),
            PROJECTION => {
                resolve::projection(text, placeholders).map(|it| parsed.projection = Some(it))
            }
            KEY_CONDITION => resolve::condition(text, placeholders).map(|it| keys = Some(it)),
            _ => resolve::condition(text, placeholders).map(|it| parsed.condition = Some(it)),
        };
        outcome.map_err(|it| Error::validation(format!("Invalid {name}: {}", it.message)))?;
    }
    placeholders.check_all_used()?;
    if let Some(keys) = keys {
        parsed.key_conditions = KeyCondition::all_of(&keys)?;
        check_key_count(input, parsed.key_conditions.len())?;
    }
    Ok(parsed)
}

fn parse_legacy(input: &Object<'_>, usage: Usage) -> Result<Expressions> {
    let mut parsed = Expressions::default();
    match usage {
        Usage::Get => parsed.projection = legacy::projection(input)?,
        Usage::Write => parsed.condition = legacy::condition(input, "Expected")?,
        Usage::Update => {
            parsed.update = legacy::update(input)?;
            parsed.condition = legacy::condition(input, "Expected")?;
        }
        Usage::Query => {
            parsed.condition = legacy::condition(input, "QueryFilter")?;
            parsed.projection = legacy::projection(input)?;
        }
        Usage::Scan => {
            parsed.projection = legacy::projection(input)?;
            parsed.condition = legacy::condition(input, "ScanFilter")?;
        }
    }
    Ok(parsed)
}

fn parse_legacy_keys(input: &Object<'_>) -> Result<Vec<KeyCondition>> {
    if input.get(LEGACY_KEYS).is_none() {
        return Err(Error::validation(format!(
            "Either the {LEGACY_KEYS} or {KEY_CONDITION} parameter must be specified in the \
             request."
        )));
    }
    let parts = legacy::conditions(input, LEGACY_KEYS)?;
    check_key_count(input, parts.len())?;
    KeyCondition::all_of(&Condition::And(parts)).map_err(|_| {
        Error::validation("Attempted conditional constraint is not an indexable operation")
    })
}

fn check_key_count(input: &Object<'_>, count: usize) -> Result<()> {
    match count {
        1 | 2 => Ok(()),
        // A global index can have up to 8 key attributes.
        3..=8 if input.get("IndexName").is_some() => Ok(()),
        9.. if input.get("IndexName").is_some() => {
            Err(Error::validation("Conditions can be of length 1 to 8 only"))
        }
        _ => Err(Error::validation("Conditions can be of length 1 or 2 only")),
    }
}
