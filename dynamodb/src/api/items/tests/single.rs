//! Operations on one item.

use super::setup::{Things, item, key, members, with};
use serde_json::{Value, json};

fn update(expression: &str, value: Value) -> Value {
    let values = json!({":v": value});
    json!({"Key": key(0), "UpdateExpression": expression, "ExpressionAttributeValues": values})
}

#[tokio::test(start_paused = true)]
async fn writes_return_the_requested_image() {
    let things = Things::new(0, 0).await;
    for (returns, expected) in [
        ("NONE", Value::Null),
        ("ALL_OLD", item(0, 1)),
        ("ALL_NEW", item(0, 2)),
        ("UPDATED_OLD", json!({"t": {"S": "x"}})),
        ("UPDATED_NEW", json!({"t": {"S": "xx"}})),
    ] {
        things.ok("PutItem", json!({"Item": item(0, 1)})).await;
        let input =
            with(update("SET t = :v", json!({"S": "xx"})), json!({"ReturnValues": returns}));
        assert_eq!(things.ok("UpdateItem", input).await["Attributes"], expected);
    }
    let input = json!({
        "Key": key(0),
        "Expected": {"t": {"Exists": false}},
        "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
    });
    let error = things.call("DeleteItem", input).await.unwrap_err();
    assert_eq!(members(&error), json!({"Item": item(0, 2)}));
}

#[tokio::test(start_paused = true)]
async fn capacity_covers_the_larger_image_and_changed_indexes() {
    let (things, arn) = (Things::new(1, 5000).await, "arn:aws:dynamodb:x:1:table/things");
    let get = json!({"Key": key(0), "AttributesToGet": ["z"], "ReturnConsumedCapacity": "TOTAL"});
    assert_eq!(
        things.ok("GetItem", with(get, json!({"TableName": arn}))).await,
        json!({"Item": {}, "ConsumedCapacity": {"TableName": arn, "CapacityUnits": 1.0}})
    );
    let put = json!({
        "Item": with(key(0), json!({"g": {"S": "moved"}})),
        "ReturnConsumedCapacity": "INDEXES",
        "ReturnItemCollectionMetrics": "SIZE",
    });
    let expected = json!({
        "TableName": "things",
        "CapacityUnits": 8.0,
        "Table": {"CapacityUnits": 5.0},
        "LocalSecondaryIndexes": {"local": {"CapacityUnits": 1.0}},
        "GlobalSecondaryIndexes": {"global": {"CapacityUnits": 2.0}},
    });
    let output = things.ok("PutItem", put).await;
    assert_eq!(output["ConsumedCapacity"], expected);
    assert_eq!(output["ItemCollectionMetrics"]["ItemCollectionKey"], json!({"p": {"S": "a"}}));
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_change_nothing() {
    let things = Things::new(1, 1).await;
    let put = |more| json!({"Item": with(key(0), more)});
    for (operation, input, expected) in [
        ("GetItem", json!({"ReturnConsumedCapacity": "x"}), "2 validation errors"),
        ("GetItem", json!({"Key": key(0), "ProjectionExpression": "p[0]"}), "must be scalars"),
        ("DeleteItem", json!({"Key": item(0, 1)}), "does not match the schema"),
        ("DeleteItem", json!({"Key": key(0), "ReturnValues": "ALL_NEW"}), "ALL_OLD or NONE"),
        ("PutItem", json!({"Item": {}}), "Missing the key p"),
        ("PutItem", put(json!({"r": {"S": "1"}})), "key r expected: N actual: S"),
        ("PutItem", put(json!({"p": {"S": ""}})), "empty string value. Key: p"),
        ("PutItem", put(json!({"p": {"S": "x".repeat(2049)}})), "Size of hashkey"),
        ("PutItem", put(json!({"g": {"S": ""}})), "IndexName: global, IndexKey: g"),
        ("UpdateItem", json!({"Key": key(1), "UpdateExpression": "REMOVE m.x"}), "document path"),
        ("UpdateItem", update("ADD r :v", json!({"N": "1"})), "Cannot update attribute r"),
        ("UpdateItem", update("SET g = :v", json!({"S": ""})), "update expression attempted"),
        ("UpdateItem", update("SET g = l + :v", json!({"N": "1"})), "to unsupported type"),
        ("UpdateItem", update("SET g = :v", json!({"N": "1"})), "mismatch for Index Key g"),
        ("UpdateItem", update("SET t = :v", json!({"S": "x".repeat(409_595)})), "size to update"),
    ] {
        things.rejects(operation, input, expected).await;
    }
    assert_eq!(things.get(0).await, item(0, 1));
}
