//! The table on which inputs run, and the invariants of every request.

use crate::memory;
use http::request::Parts;
use serde_json::Value;
use std::sync::LazyLock;
use treering_dynamodb::fuzz::{Node, check_item};

/// An error quotes only bounded parts of its request.
const MESSAGE_BYTES_MAX: usize = 32 << 10;
/// Covers the copies of placeholders, and the fences of a table with the most buckets.
const BASE_BYTES: usize = 32 << 20;

pub(super) const DEFINITION: &str = r#"{"TableName":"tab","BillingMode":"PAY_PER_REQUEST",
"AttributeDefinitions":[{"AttributeName":"h","AttributeType":"S"},
{"AttributeName":"r","AttributeType":"N"},{"AttributeName":"b","AttributeType":"B"}],
"KeySchema":[{"AttributeName":"h","KeyType":"HASH"},{"AttributeName":"r","KeyType":"RANGE"}],
"LocalSecondaryIndexes":[{"IndexName":"lsi","Projection":{"ProjectionType":"KEYS_ONLY"},
"KeySchema":[{"AttributeName":"h","KeyType":"HASH"},{"AttributeName":"b","KeyType":"RANGE"}]}],
"GlobalSecondaryIndexes":[{"IndexName":"gsi","KeySchema":[{"AttributeName":"b","KeyType":"HASH"}],
"Projection":{"ProjectionType":"INCLUDE","NonKeyAttributes":["n"]}}],
"StreamSpecification":{"StreamEnabled":true,"StreamViewType":"NEW_AND_OLD_IMAGES"},
"Tags":[{"Key":"treering:buckets","Value":"1"}]}"#;
pub(super) const ARN: &str = "arn:aws:dynamodb:us-east-1:123456789012:table/tab";
pub(super) const KEY: &str = r#"{"h":{"S":"a"},"r":{"N":"1"}}"#;
/// The item with [`KEY`]. It has every type.
pub(super) const ITEM: &str = r#"{"h":{"S":"a"},"r":{"N":"1"},"b":{"B":"AP8="},"n":{"N":"-1.5e3"},
"s":{"S":"é\n\u0000"},"t":{"BOOL":true},"z":{"NULL":true},"ss":{"SS":["b","a"]},"ns":{"NS":["1"]},
"bs":{"BS":["AA=="]},"l":{"L":[{"N":"1"},{"M":{}}]},"m":{"M":{"l":{"L":[{"S":""}]}}},
"k":{"S":"N"}}"#;
pub(super) static PARSED_ITEM: LazyLock<Value> = LazyLock::new(|| constant(ITEM));
const OTHER_ITEM: &str = r#"{"h":{"S":"a"},"r":{"N":"2"},"b":{"B":"AP8="}}"#;

/// The node with the table, and the table's items.
static ORIGINAL: LazyLock<(Node, Option<Value>)> = LazyLock::new(|| {
    let node = Node::default();
    call_on(&node, "CreateTable", DEFINITION.as_bytes()).expect("the definition is valid");
    for item in [ITEM, OTHER_ITEM] {
        let body = format!(r#"{{"TableName":"tab","Item":{item}}}"#);
        call_on(&node, "PutItem", body.as_bytes()).expect("the item is valid");
    }
    let items = scan(&node);
    (node, items)
});

/// Parses JSON that is part of a target.
pub(super) fn constant(text: &str) -> Value {
    serde_json::from_str(text).expect("the constant is JSON")
}

/// Returns the output of a request, unless it is rejected. No input may cause a server error.
fn serve_on(node: &Node, head: &Parts, body: &[u8]) -> Option<Value> {
    let response = memory::with_base(BASE_BYTES, body.len(), || node.serve(head, body));
    let (status, text) = (response.status(), String::from_utf8_lossy(response.body()));
    assert!(!status.is_server_error(), "{status}: {text}");
    if head.method != http::Method::POST && text.starts_with("healthy") {
        return None;
    }
    if status.is_success() && text.is_empty() {
        return Some(Value::Null);
    }
    let output: Value = serde_json::from_slice(response.body()).expect("the output is not JSON");
    let message = output["message"].as_str().or(output["Message"].as_str());
    assert!(
        status.is_success() || message.is_some_and(|it| it.len() <= MESSAGE_BYTES_MAX),
        "{text}"
    );
    status.is_success().then_some(output)
}

fn call_on(node: &Node, operation: &str, body: &[u8]) -> Option<Value> {
    let request = http::Request::post("/")
        .header("content-type", "application/x-amz-json-1.0")
        .header("x-amz-target", format!("DynamoDB_20120810.{operation}"));
    serve_on(node, &request.body(()).ok()?.into_parts().0, body)
}

fn scan(node: &Node) -> Option<Value> {
    call_on(node, "Scan", br#"{"TableName":"tab"}"#).map(|mut page| page["Items"].take())
}

/// Serves any HTTP request on a copy of the table.
pub(super) fn serve(head: &Parts, body: &[u8]) -> Option<Value> {
    serve_on(&ORIGINAL.0.fork(), head, body)
}

/// Calls an operation on a copy of the table. A rejected request must not change any item, and an
/// accepted one must leave only items that a client could have put.
pub(super) fn call(operation: &str, body: impl AsRef<[u8]>) -> Option<Value> {
    let node = ORIGINAL.0.fork();
    let output = call_on(&node, operation, body.as_ref());
    if node.has_same_entries(&ORIGINAL.0) {
        return output;
    }
    let items = scan(&node);
    if items != ORIGINAL.1 {
        assert!(output.is_some(), "a rejected request has changed the table");
        for item in items.iter().filter_map(Value::as_array).flatten() {
            assert!(check_item(&item.to_string()), "the table has the invalid item {item}");
        }
    }
    output
}
