//! Builds and reads the JSON that tests share.

use serde_json::{Value, json};

pub(crate) fn number(value: u64) -> Value {
    json!({"N": value.to_string()})
}

pub(crate) fn number_in(value: &Value) -> Option<u64> {
    value["N"].as_str()?.parse().ok()
}

/// Returns the elements of a list, which may be absent.
pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a form of `items` that does not depend on their order.
pub(crate) fn sorted<'a>(items: impl IntoIterator<Item = &'a Value>) -> Vec<String> {
    let mut texts = Vec::from_iter(items.into_iter().map(Value::to_string));
    texts.sort();
    texts
}

pub(crate) fn attributes(names: &[&str], kind: &str) -> Value {
    names.iter().map(|name| json!({"AttributeName": name, "AttributeType": kind})).collect()
}

fn key_schema(names: &[&str]) -> Value {
    let roles = names.iter().zip(["HASH", "RANGE"]);
    roles.map(|(name, role)| json!({"AttributeName": name, "KeyType": role})).collect()
}

pub(crate) fn index(name: &str, key: &[&str]) -> Value {
    let projection = json!({"ProjectionType": "ALL"});
    json!({"IndexName": name, "KeySchema": key_schema(key), "Projection": projection})
}

pub(crate) fn multi_attribute_index(name: &str, hash: &[&str], range: &[&str]) -> Value {
    let roles = hash.iter().map(|it| (it, "HASH")).chain(range.iter().map(|it| (it, "RANGE")));
    let mut index = index(name, &[]);
    index["KeySchema"] =
        roles.map(|(name, role)| json!({"AttributeName": name, "KeyType": role})).collect();
    index
}

/// Defines a table with the key (h, r), the index `local` on (h, a), and the index `global` on
/// (b, a). All these attributes have the type `kind`.
pub(crate) fn table(name: &str, kind: &str, bucket_count: u32) -> Value {
    json!({
        "TableName": name,
        "AttributeDefinitions": attributes(&["h", "r", "a", "b"], kind),
        "KeySchema": key_schema(&["h", "r"]),
        "LocalSecondaryIndexes": [index("local", &["h", "a"])],
        "GlobalSecondaryIndexes": [index("global", &["b", "a"])],
        "BillingMode": "PAY_PER_REQUEST",
        "Tags": [{"Key": "treering:buckets", "Value": bucket_count.to_string()}],
    })
}
