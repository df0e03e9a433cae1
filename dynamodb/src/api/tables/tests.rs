use crate::base::error::{ErrorKind, Result};
use crate::base::host::Right;
use crate::session::Caller;
use crate::testing::requests::{attributes, index, table};
use crate::testing::{Fixture, caller};
use serde_json::{Value, json};
use std::sync::Arc;

const ARN: &str = "arn:aws:dynamodb:us-east-1:123456789012:table/things";

async fn with_table() -> Fixture {
    let fixture = Fixture::new();
    fixture.call("CreateTable", table("things", "S", 1)).await.unwrap();
    fixture
}

/// Adds the parameters that select the table.
fn named(mut input: Value) -> Value {
    (input["TableName"], input["ResourceArn"]) = (json!("things"), json!(ARN));
    input
}

async fn call(fixture: &Fixture, operation: &str, input: Value) -> Result<Value> {
    fixture.call(operation, named(input)).await
}

async fn described(fixture: &Fixture) -> Value {
    call(fixture, "DescribeTable", json!({})).await.unwrap()["Table"].take()
}

fn units(count: i64) -> Value {
    json!({"ReadCapacityUnits": count, "WriteCapacityUnits": count + 1})
}

fn ttl(is_enabled: bool, name: &str) -> Value {
    json!({"TimeToLiveSpecification": {"Enabled": is_enabled, "AttributeName": name}})
}

fn tag(key: &str, value: &str) -> Value {
    json!({"Key": key, "Value": value})
}

fn index_updates(updates: &[Value]) -> Value {
    let attributes = attributes(&["b", "c"], "N");
    json!({"AttributeDefinitions": attributes, "GlobalSecondaryIndexUpdates": updates})
}

#[tokio::test(start_paused = true)]
async fn invalid_definitions_create_nothing() {
    let (fixture, long) = (Fixture::new(), "x".repeat(5000));
    let (global, local) = ("GlobalSecondaryIndexes", "LocalSecondaryIndexes");
    let indexes = |count: u32, projected_count: u32| -> Value {
        let names: Value = (0..projected_count).map(|it| it.to_string()).collect();
        let define = |number| {
            let mut index = index(&format!("index{number}"), &["h", "b"]);
            index["Projection"] = json!({"ProjectionType": "INCLUDE", "NonKeyAttributes": names});
            index
        };
        (0..count).map(define).collect()
    };
    for (member, value, expected) in [
        ("TableName", json!(long), "equal to 255"),
        ("KeySchema", json!([]), "Value '[]' at 'keySchema'"),
        ("KeySchema", json!([null]), "null at 'keySchema.1.member.keyType'"),
        ("KeySchema", json!([{"AttributeName": "h", "KeyType": "RANGE"}]), "not a HASH"),
        ("AttributeDefinitions", attributes(&[&long], "S"), "equal to 255"),
        ("AttributeDefinitions", attributes(&["h"; 200], "S"), "equal to 192"),
        ("AttributeDefinitions", attributes(&["h", "r", "r"], "S"), "Duplicate"),
        ("AttributeDefinitions", attributes(&["h", "r"], "S"), "not defined"),
        (global, Value::Null, "not used"),
        (global, json!([index("local", &["b"])]), "Duplicate index name"),
        (global, indexes(21, 1), "limit of 20"),
        (global, indexes(1, 21), "equal to 20"),
        (global, indexes(6, 17), "limit of 100"),
        (local, indexes(6, 1), "limit of 5"),
        (local, json!([index("local", &["b", "a"])]), "same leading hash key"),
        ("BillingMode", Value::Null, "must both be specified"),
        ("ProvisionedThroughput", units(1), "Neither"),
        ("WarmThroughput", json!({"ReadUnitsPerSecond": i64::MAX}), "out of bounds"),
        ("StreamSpecification", json!({"StreamEnabled": true}), "StreamViewType"),
        ("SSESpecification", json!({"Enabled": true, "KMSMasterKeyId": long}), "equal to 2048"),
        ("ResourcePolicy", json!("{}"), "does not support ResourcePolicy"),
        ("Tags", json!([tag("treering:buckets", "3")]), "power of 2"),
        ("Tags", json!([tag("treering:buckets", "8192")]), "power of 2"),
    ] {
        let mut input = table("things", "S", 1);
        input[member] = value;
        let error = fixture.call("CreateTable", input).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Validation);
        assert!(error.message.contains(expected), "{expected}: {error:?}");
        assert!(error.message.len() < 2000);
    }
    assert!(fixture.stores.host.keyspaces().is_empty());
}

#[tokio::test(start_paused = true)]
async fn invalid_changes_leave_the_table_unchanged() {
    let fixture = with_table().await;
    let before = described(&fixture).await;
    let create = |name, key| json!({"Create": index(name, &[key])});
    let provisioned = json!({"BillingMode": "PROVISIONED", "ProvisionedThroughput": units(1)});
    let tags: Value = (0..50).map(|it| tag(&it.to_string(), "")).collect();
    for (operation, input, expected) in [
        ("CreateTable", table("things", "N", 1), "already exists"),
        ("UpdateTable", json!({}), "At least one"),
        ("UpdateTable", provisioned, "must be specified for index: global"),
        ("UpdateTable", index_updates(&[create("local", "c")]), "already exists"),
        ("UpdateTable", index_updates(&[create("new", "b")]), "redefined"),
        ("UpdateTable", index_updates(&[create("one", "c"), create("two", "c")]), "Only 1"),
        ("UpdateTable", index_updates(&[json!({"Delete": {"IndexName": "local"}})]), "not found"),
        ("UpdateTimeToLive", ttl(false, "t"), "already disabled"),
        ("UpdateTimeToLive", ttl(true, &"t".repeat(256)), "equal to 255"),
        ("TagResource", json!({"Tags": tags}), "limit of 50"),
        ("TagResource", json!({"Tags": [tag("treering:buckets", "2")]}), "only CreateTable"),
    ] {
        let error = call(&fixture, operation, input).await.unwrap_err();
        assert!(error.message.contains(expected), "{expected}: {error:?}");
    }
    assert_eq!(described(&fixture).await, before);
}

#[tokio::test(start_paused = true)]
async fn settings_are_echoed() {
    let fixture = with_table().await;
    let mut provisioned = json!({"BillingMode": "PROVISIONED", "ProvisionedThroughput": units(1)});
    let update = json!({"IndexName": "global", "ProvisionedThroughput": units(7)});
    provisioned["GlobalSecondaryIndexUpdates"] = json!([{"Update": update}]);
    let index_units = "/GlobalSecondaryIndexes/0/ProvisionedThroughput/WriteCapacityUnits";
    let limit = |side: &str, count: i32| json!({"OnDemandThroughput": {side: count}});
    let read_limit = "/OnDemandThroughput/MaxReadRequestUnits";
    for (input, pointer, expected) in [
        (provisioned, index_units, json!(8)),
        (json!({"BillingMode": "PAY_PER_REQUEST"}), index_units, json!(0)),
        (limit("MaxReadRequestUnits", 5), read_limit, json!(5)),
        (limit("MaxWriteRequestUnits", -1), read_limit, json!(5)),
        (limit("MaxReadRequestUnits", -1), read_limit, Value::Null),
        (json!({"TableClass": "STANDARD"}), "/TableClassSummary/TableClass", json!("STANDARD")),
        (json!({"SSESpecification": {"Enabled": true}}), "/SSEDescription/SSEType", json!("KMS")),
        (json!({"SSESpecification": {"Enabled": false}}), "/SSEDescription", Value::Null),
    ] {
        call(&fixture, "UpdateTable", input).await.unwrap();
        let table = described(&fixture).await;
        assert_eq!(table.pointer(pointer).unwrap_or(&Value::Null), &expected, "{pointer}");
    }
    call(&fixture, "TagResource", json!({"Tags": [tag("größe", "")]})).await.unwrap();
    call(&fixture, "UntagResource", json!({"TagKeys": ["treering:buckets"]})).await.unwrap();
    let listed = call(&fixture, "ListTagsOfResource", json!({})).await.unwrap();
    assert_eq!(listed, json!({"Tags": [tag("größe", "")]}));
}

#[tokio::test(start_paused = true)]
async fn only_an_unprotected_table_is_deleted() {
    let fixture = with_table().await;
    for is_protected in [true, false] {
        let input = json!({"DeletionProtectionEnabled": is_protected});
        call(&fixture, "UpdateTable", input).await.unwrap();
        assert_eq!(call(&fixture, "DeleteTable", json!({})).await.is_err(), is_protected);
        for subject in [
            "Table",
            "TimeToLive",
            "ContinuousBackups",
            "ContributorInsights",
            "KinesisStreamingDestination",
        ] {
            let found = call(&fixture, &format!("Describe{subject}"), json!({})).await;
            assert_eq!(found.is_ok(), is_protected, "{subject}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn change_requires_an_administrator_and_its_retry_succeeds() {
    let fixture = Fixture::new();
    for (id, operation, input) in [
        (1, "CreateTable", table("things", "S", 1)),
        (2, "UpdateTable", index_updates(&[json!({"Create": index("new", &["c"])})])),
        (3, "UpdateTimeToLive", ttl(true, "t")),
    ] {
        let call = |caller| fixture.call_as(caller, operation, named(input.clone()));
        let denied = call(Caller { right: Right::Write, ..caller(id) }).await;
        assert_eq!(denied.unwrap_err().kind, ErrorKind::AccessDenied);
        call(caller(id)).await.unwrap();
        call(caller(id)).await.unwrap();
        assert!(call(caller(0)).await.unwrap_err().message.contains("already"));
    }
}

#[tokio::test(start_paused = true)]
async fn tables_are_listed_in_pages() {
    let fixture = with_table().await;
    fixture.call("CreateTable", table("thing", "S", 1)).await.unwrap();
    let page =
        |after| fixture.call("ListTables", json!({"Limit": 1, "ExclusiveStartTableName": after}));
    let first = json!({"TableNames": ["thing"], "LastEvaluatedTableName": "thing"});
    assert_eq!(page(None).await.unwrap(), first);
    assert_eq!(page(Some("thing")).await.unwrap(), json!({"TableNames": ["things"]}));
}

#[tokio::test(start_paused = true)]
async fn outdated_schema_does_not_reject_a_valid_request() {
    let fixture = with_table().await;
    let other = Fixture::on(Arc::clone(&fixture.stores.host));
    for operation in ["PutItem", "TransactWriteItems"] {
        for kind in ["S", "N", "N"] {
            call(&other, "DeleteTable", json!({})).await.unwrap();
            call(&other, "CreateTable", table("things", kind, 1)).await.unwrap();
            let mut input = named(json!({"Item": {"h": {kind: "1"}, "r": {kind: "1"}}}));
            input["TransactItems"] = json!([{"Put": input}]);
            fixture.call(operation, input).await.unwrap();
            assert_eq!(call(&other, "Scan", json!({})).await.unwrap()["Count"], 1);
        }
    }
}
