//! Builds requests and items from plain JSON.

use crate::base::error::Result;
use crate::base::input::Json;
use crate::expression::{
    Condition, Expressions, KeyCondition, MemoryBudget, Projection, Update, Usage,
};
use crate::testing::caller;
use crate::value::Item;
use serde_json::{Value as Plain, json};

/// Converts to DynamoDB JSON. An object with an upper-case member already has that form.
fn typed(plain: &Plain) -> Plain {
    match plain {
        Plain::Null => json!({"NULL": true}),
        Plain::Bool(flag) => json!({"BOOL": flag}),
        Plain::Number(number) => json!({"N": number.to_string()}),
        Plain::String(text) => json!({"S": text}),
        Plain::Array(list) => json!({"L": Plain::from_iter(list.iter().map(typed))}),
        Plain::Object(map) if map.keys().any(|it| it.starts_with(char::is_uppercase)) => {
            plain.clone()
        }
        Plain::Object(map) => {
            json!({"M": Plain::from_iter(map.iter().map(|it| (it.0, typed(it.1))))})
        }
    }
}

pub(super) fn item(plain: &str) -> Item {
    Item::parse(Json(&typed(&plain.parse().unwrap())["M"].to_string())).unwrap()
}

pub(super) fn request(usage: Usage, json: &str) -> Result<Expressions> {
    Expressions::parse(
        &Json(json).object().unwrap(),
        usage,
        &mut MemoryBudget::new(caller(0).meter),
    )
}

/// Parses an expression whose values are plain JSON between backticks.
fn expression(usage: Usage, parameter: &str, template: &str) -> Result<Expressions> {
    let (mut input, mut text) = (json!({}), String::new());
    for (at, part) in template.split('`').enumerate() {
        if at % 2 == 0 {
            text += part;
        } else {
            let key = format!(":{at}");
            input["ExpressionAttributeValues"][&key] = typed(&part.parse().unwrap());
            text += &key;
        }
    }
    input[parameter] = text.into();
    request(usage, &input.to_string())
}

pub(super) fn condition(text: &str) -> Result<Condition> {
    expression(Usage::Write, "ConditionExpression", text).map(|it| it.condition.unwrap())
}

pub(super) fn update(text: &str) -> Result<Update> {
    expression(Usage::Update, "UpdateExpression", text).map(|it| it.update.unwrap())
}

pub(super) fn projection(text: &str) -> Result<Projection> {
    expression(Usage::Get, "ProjectionExpression", text).map(|it| it.projection.unwrap())
}

pub(super) fn keys(text: &str) -> Result<Vec<KeyCondition>> {
    expression(Usage::Query, "KeyConditionExpression", text).map(|it| it.key_conditions)
}

#[track_caller]
pub(super) fn assert_fails<T>(outcome: Result<T>, expected: &str) {
    let message = outcome.err().map_or("success".into(), |it| it.message);
    assert!(message.contains(expected), "expected `{expected}`, but found `{message}`");
}
