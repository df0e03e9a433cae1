//! Defines the table, and reads its final state.

use super::http;
use crate::cluster::{Progress, require};
use serde_json::{Value, json};

pub(super) const TABLE: &str = "faults";
/// Each index is named after its key attribute. The last one is added during the run.
pub(super) const INDEXES: [&str; 3] = ["local", "global", "late"];

/// Everything that the API returns about the table's items.
#[derive(Clone, Default)]
pub(super) struct Contents {
    pub(super) items: Vec<Value>,
    /// The entries of each of [`INDEXES`] that exists.
    pub(super) indexes: Vec<Vec<Value>>,
    /// The records of the stream, shard by shard.
    pub(super) records: Vec<Value>,
}

fn key_schema(hash: &str, range: &str) -> Value {
    let element = |name, role| json!({"AttributeName": name, "KeyType": role});
    json!([element(hash, "HASH"), element(range, "RANGE")])
}

fn index(name: &str, key_schema: Value) -> Value {
    json!({"IndexName": name, "KeySchema": key_schema, "Projection": {"ProjectionType": "ALL"}})
}

fn attributes(names: &[&str]) -> Value {
    names.iter().map(|name| json!({"AttributeName": name, "AttributeType": "N"})).collect()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

async fn call(machine: usize, operation: &str, body: &Value) -> Result<Value, String> {
    Ok(http::call(machine, operation, body, None).await?)
}

async fn describe(machine: usize) -> Result<Value, String> {
    Ok(call(machine, "DescribeTable", &json!({"TableName": TABLE})).await?["Table"].take())
}

fn index_count(table: &Value) -> usize {
    list(&table["LocalSecondaryIndexes"]).len() + list(&table["GlobalSecondaryIndexes"]).len()
}

/// Makes one attempt to create the table. Succeeds if it exists afterwards.
pub(super) async fn create(machine: usize) -> Progress {
    let body = json!({
        "TableName": TABLE,
        "AttributeDefinitions": attributes(&["partition", "key", "local", "global"]),
        "KeySchema": key_schema("partition", "key"),
        "LocalSecondaryIndexes": [index("local", key_schema("partition", "local"))],
        "GlobalSecondaryIndexes": [index("global", key_schema("global", "key"))],
        "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"},
        "BillingMode": "PAY_PER_REQUEST",
        "Tags": [{"Key": "treering:buckets", "Value": "16"}],
    });
    let result = call(machine, "CreateTable", &body).await;
    require(describe(machine).await.is_ok(), format!("{result:?}"))
}

/// Makes one attempt to add the last index. Succeeds if it exists afterwards.
pub(super) async fn add_index(machine: usize) -> Progress {
    let body = json!({
        "TableName": TABLE,
        "AttributeDefinitions": attributes(&["late", "key"]),
        "GlobalSecondaryIndexUpdates": [{"Create": index("late", key_schema("late", "key"))}],
    });
    let Err(reason) = call(machine, "UpdateTable", &body).await else { return Ok(()) };
    require(index_count(&describe(machine).await?) == INDEXES.len(), reason)
}

pub(super) async fn read(machine: usize) -> Result<Contents, String> {
    let table = describe(machine).await?;
    let is_built = |index: &Value| index["IndexStatus"] == "ACTIVE";
    require(list(&table["GlobalSecondaryIndexes"]).iter().all(is_built), "an index is not built")?;
    let items = scan(machine, json!({"TableName": TABLE, "ConsistentRead": true})).await?;
    let mut indexes = Vec::new();
    for name in &INDEXES[..index_count(&table)] {
        indexes.push(scan(machine, json!({"TableName": TABLE, "IndexName": name})).await?);
    }
    Ok(Contents { items, indexes, records: read_stream(machine, &table["LatestStreamArn"]).await? })
}

async fn scan(machine: usize, mut body: Value) -> Result<Vec<Value>, String> {
    let mut items = Vec::new();
    loop {
        let page = call(machine, "Scan", &body).await?;
        items.extend_from_slice(list(&page["Items"]));
        let Some(last) = page.get("LastEvaluatedKey") else { return Ok(items) };
        body["ExclusiveStartKey"] = last.clone();
    }
}

async fn read_stream(machine: usize, arn: &Value) -> Result<Vec<Value>, String> {
    let stream = call(machine, "DescribeStream", &json!({"StreamArn": arn})).await?;
    let mut records = Vec::new();
    for shard in list(&stream["StreamDescription"]["Shards"]) {
        let id = &shard["ShardId"];
        let body = json!({"StreamArn": arn, "ShardId": id, "ShardIteratorType": "TRIM_HORIZON"});
        let mut position = call(machine, "GetShardIterator", &body).await?;
        // A split closes the shards. Their children are listed after them.
        while !position["ShardIterator"].is_null() {
            let page = call(machine, "GetRecords", &position).await?;
            let found @ [_, ..] = list(&page["Records"]) else { break };
            records.extend(found.iter().map(|it| it["dynamodb"].clone()));
            position = json!({"ShardIterator": page["NextShardIterator"]});
        }
    }
    Ok(records)
}
