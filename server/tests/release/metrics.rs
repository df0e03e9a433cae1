//! `/metrics` keeps its series.

use crate::dynamodb::{DynamoDbNode, http};
use crate::lists::{Lines, assert_kept};
use crate::process::{ServerProcess, output, wait_until};
use serde_json::json;

/// Waits until `node` has samples whose lines contain each of `parts`, and describes its page.
pub(crate) fn observe(node: &ServerProcess, parts: &[&str]) -> Lines {
    let mut page = String::new();
    wait_until(&format!("the metrics have {parts:?}"), || {
        page = http(&node.address, "GET /metrics HTTP/1.0\r\n\r\n").1;
        let has = |part| page.lines().any(|line| !line.starts_with('#') && line.contains(part));
        parts.iter().all(|part| has(*part))
    });
    // One line for each type, name and label, so that labels can be added.
    let types = page.lines().filter(|line| line.starts_with("# TYPE"));
    let mut lines: Lines = types.map(str::to_owned).collect();
    for sample in page.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (series, _value) = sample.rsplit_once(' ').unwrap();
        let mut parts = series.trim_end_matches('}').split(['{', ',']);
        let name = parts.next().unwrap();
        lines.insert(name.to_owned());
        for label in parts {
            // Bucket boundaries and the version are not names.
            let label = match label.split_once('=') {
                Some((name @ ("le" | "version"), _)) => name,
                _ => label,
            };
            lines.insert(format!("{name} {label}"));
        }
    }
    lines
}

#[test]
fn metric_names_types_and_labels_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    let tables = DynamoDbNode::start(&directory.path().join("data"));
    let node = &tables.node;
    output(&mut node.command("put oak 600"));
    output(&mut node.command("keyspace create raft --engine raft --tablets 1 --keep-changes 1h"));
    output(&mut node.command("put -k raft oak 600"));
    output(&mut node.command("changes -k raft"));
    output(&mut node.command("keyspace create dynamodb --engine raft --tablets 1"));
    let key = json!([{"AttributeName": "k", "KeyType": "HASH"}]);
    let index =
        json!({"IndexName": "all", "KeySchema": key, "Projection": {"ProjectionType": "ALL"}});
    let table = json!({
        "TableName": "oaks",
        "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": key,
        "AttributeDefinitions": [{"AttributeName": "k", "AttributeType": "S"}],
        "GlobalSecondaryIndexes": [index],
    });
    tables.call("CreateTable", &table);
    tables.call("PutItem", &json!({"TableName": "oaks", "Item": {"k": {"S": "oak"}}}));
    assert_eq!(tables.send("CreateTable", &table).0, 400);
    output(node.command("archive start").arg(directory.path().join("archive")));
    // These appear once the background work has reported.
    let late = [
        "table_index_lag_seconds{",
        "archive_lag_seconds{keyspace=\"default\"",
        "archive_lag_seconds{keyspace=\"dynamodb\"",
        "archive_lag_seconds{keyspace=\"raft\"",
        "load_cpu_ratio",
    ];
    assert_kept("metrics", &observe(node, &late));
}
