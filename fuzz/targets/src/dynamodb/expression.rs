//! Fuzzes every kind of expression, through its evaluation.
//!
//! ```text
//! input:  kind u8 │ expression
//! ```
//!
//! For each attribute `x` of the table's first item, `#x` is its name and `:x` is its value.

use super::table::{self, KEY, PARSED_ITEM, constant};
use crate::Target;
use crate::input::Input;
use serde_json::{Value, json};

pub(crate) const TARGET: Target = Target {
    name: "dynamodb_expression",
    invariant: "an update leaves a valid item, and an item matches a filter or else its negation",
    run: |data| _ = accepts(data),
    seeds,
};

const KINDS: [(&str, &str); 5] = [
    ("Scan", "FilterExpression"),
    ("DeleteItem", "ConditionExpression"),
    ("UpdateItem", "UpdateExpression"),
    ("GetItem", "ProjectionExpression"),
    ("Query", "KeyConditionExpression"),
];

/// Defines only the placeholders that `text` uses, because any other is an error.
fn call((operation, parameter): (&str, &str), text: &str) -> Option<Value> {
    let mut body = json!({"TableName": "tab", "Key": constant(KEY), parameter: text});
    body["ReturnValues"] = json!((operation == "UpdateItem").then_some("UPDATED_NEW"));
    let item = &*PARSED_ITEM;
    for (at, sign) in text.match_indices(['#', ':']) {
        let name = text[at + 1..].split(|it: char| !it.is_ascii_alphanumeric()).next()?;
        match (sign, item.get(name)) {
            (_, None) => {}
            ("#", _) => body["ExpressionAttributeNames"][format!("#{name}")] = json!(name),
            (_, Some(it)) => body["ExpressionAttributeValues"][format!(":{name}")] = it.clone(),
        }
    }
    table::call(operation, body.to_string())
}

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let kind = KINDS[usize::from(input.u8()) % KINDS.len()];
    let text = String::from_utf8_lossy(input.rest());
    let Some(page) = call(kind, &text) else { return false };
    // The negation can exceed a limit, or have redundant parentheses.
    if kind.0 == "Scan"
        && let Some(rest) = call(kind, &format!("NOT ({text})"))
    {
        let total: u64 = [&page, &rest].iter().filter_map(|it| it["Count"].as_u64()).sum();
        assert_eq!(page["ScannedCount"], total);
    }
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "\x00n < :r AND (#s <> :h OR NOT contains(ss, :h)) AND size(m.l[0]) BETWEEN :n AND :r",
        "\x00begins_with(b, :b) or l[1] IN (:m, :z, t) or attribute_type(n, :k)",
        "\x01attribute_exists(#m.l) AND attribute_not_exists(x[3].y) AND r >= :r",
        "\x02SET n = n - :n, m.l[5] = :m, x = list_append(if_not_exists(y, :l), l) REMOVE l[0], b",
        "\x02ADD n :r, ns :ns DELETE ss :ss SET l[1].x = r + :r",
        "\x03#h, m.l[0], l[1].x, l[0]",
        "\x04h = :h AND r BETWEEN :n AND :r",
        "\x04(:r <= #r) and (#h = :h)",
    ];
    seeds.map(Vec::from).into()
}
