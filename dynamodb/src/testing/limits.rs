//! Large items, costly requests, and nodes that lack space or memory.

use super::requests::{index, number, table};
use super::{Fixture, MemoryHost, caller};
use crate::base::error::ErrorKind;
use crate::base::host::Meter;
use crate::session::Caller;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use treering_replication::request::{
    AbortCause, Request, RequestError, Response, TransactionResult, Verdict, Version,
};

async fn put(it: &Fixture, id: u64, bytes: usize) {
    let (id, text) = (number(id), json!({"S": "x".repeat(bytes)}));
    let item = json!({"h": number(1), "r": id, "a": id, "b": id, "text": text});
    it.call("PutItem", json!({"TableName": "trees", "Item": item})).await.unwrap();
}

async fn count(it: &Fixture, index: Option<&str>) -> usize {
    let scan = json!({"TableName": "trees", "IndexName": index, "ProjectionExpression": "r"});
    it.read_all("Scan", scan).await.unwrap().len()
}

#[tokio::test(start_paused = true)]
async fn full_tablet_delays_only_its_own_index_entries() {
    // Transactions across tablets cannot write the first quarter of the ring.
    let it = Fixture::on(Arc::new(MemoryHost::rejecting(|request| {
        let Request::Distributed(transaction) = request else { return None };
        let (verdict, version) = (Verdict::Aborted(AbortCause::NoSpace), Version(0));
        let is_full = transaction.keys().any(|it| it.1.token().0 >> 62 == 0);
        is_full.then_some(Response::Transaction(TransactionResult { verdict, version }))
    })));
    it.call("CreateTable", table("trees", "N", 16)).await.unwrap();
    join_all((0..100).map(|id| put(&it, id, 1))).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let count = count(&it, Some("global")).await;
    assert!((60..90).contains(&count), "{count}");
}

#[tokio::test(start_paused = true)]
async fn largest_item_reaches_all_global_indexes() {
    let (it, mut definition) = (Fixture::new(), table("trees", "N", 1));
    let names = Vec::from_iter((0..20).map(|number| format!("index{number}")));
    definition["GlobalSecondaryIndexes"] = names.iter().map(|name| index(name, &["b"])).collect();
    it.call("CreateTable", definition).await.unwrap();
    put(&it, 1, 400_000).await;
    for name in &names {
        assert_eq!(count(&it, Some(name)).await, 1, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn items_that_exceed_one_transaction_still_expire() {
    let it = Fixture::new();
    it.call("CreateTable", table("trees", "N", 1)).await.unwrap();
    let times = (0..11).map(|seconds| MemoryHost::START_MS / 1000 - 100 + seconds);
    join_all(times.clone().map(|time| put(&it, time, 400_000))).await;
    let key = |time| json!({"TableName": "trees", "Key": {"h": number(1), "r": number(time)}});
    let deletes = Value::from_iter(times.map(|time| json!({"Delete": key(time)})));
    let error = it.call("TransactWriteItems", json!({"TransactItems": deletes})).await.unwrap_err();
    assert!(error.message.contains("4 MB"), "{error:?}");
    assert_eq!(count(&it, None).await, 11);

    let ttl = json!({"AttributeName": "a", "Enabled": true});
    let input = json!({"TableName": "trees", "TimeToLiveSpecification": ttl});
    it.call("UpdateTimeToLive", input).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!([count(&it, None).await, count(&it, Some("global")).await], [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn costly_conditions_are_refused() {
    let it = Fixture::new();
    it.call("CreateTable", table("trees", "N", 1)).await.unwrap();
    let choices = format!("x IN [{}]", ["size(y)"; 100].join(","));
    let statement = format!("SELECT * FROM trees WHERE {}", [&choices[..]; 4].join(" OR "));
    let error = it.call("ExecuteStatement", json!({"Statement": statement})).await.unwrap_err();
    assert!(error.message.contains("too many operators"), "{error:?}");

    let values = vec![json!({"S": "x".repeat(400_000)}); 11];
    let filter = json!({"x": {"ComparisonOperator": "IN", "AttributeValueList": values}});
    let error =
        it.call("Scan", json!({"TableName": "trees", "ScanFilter": filter})).await.unwrap_err();
    assert!(error.message.contains("4 MiB"), "{error:?}");
}

fn key(id: u64) -> Value {
    json!({"h": number(1), "r": number(id)})
}

#[tokio::test(start_paused = true)]
async fn work_limit_ends_a_page_and_cancels_a_transaction() {
    let it = Fixture::new();
    it.call("CreateTable", table("trees", "N", 1)).await.unwrap();
    join_all((0..2).map(|id| put(&it, id, 409_000))).await;
    let input = |parameter: &str| {
        json!({
            "TableName": "trees",
            parameter: format!("NOT ({})", ["contains(#t, :v)"; 150].join(" OR ")),
            "ExpressionAttributeNames": {"#t": "text"},
            "ExpressionAttributeValues": {":v": {"S": "y"}},
        })
    };
    assert_eq!(it.call("Scan", input("FilterExpression")).await.unwrap()["Count"], 1);
    assert_eq!(it.read_all("Scan", input("FilterExpression")).await.unwrap().len(), 2);

    let deletes = [0, 1].map(|id| {
        let mut delete = input("ConditionExpression");
        delete["Key"] = key(id);
        json!({"Delete": delete})
    });
    let error = it.call("TransactWriteItems", json!({"TransactItems": deletes})).await.unwrap_err();
    assert!(error.message.ends_with("[None, ValidationError]"), "{error:?}");
    it.call("DeleteItem", deletes[1]["Delete"].clone()).await.unwrap();
    assert_eq!(count(&it, None).await, 1);
}

/// The meter of a node without free memory.
#[derive(Default)]
struct Exhausted {
    forced_bytes: AtomicUsize,
}

impl Meter for Exhausted {
    fn charge(&self, bytes: usize) -> bool {
        bytes == 0
    }

    fn force_charge(&self, bytes: usize) {
        self.forced_bytes.fetch_add(bytes, Relaxed);
    }
}

#[tokio::test(start_paused = true)]
async fn large_parameters_need_memory() {
    let (it, meter) = (Fixture::new(), &Exhausted::default());
    it.call("CreateTable", table("trees", "N", 1)).await.unwrap();
    it.call("CreateTable", table("empty", "N", 1)).await.unwrap();
    for (length, expected) in [(1, None), (200, Some(ErrorKind::Throttling))] {
        let list = json!({"L": vec![number(1); length]});
        let test = json!({"x": {"ComparisonOperator": "NE", "AttributeValueList": [list]}});
        let delete = json!({"TableName": "trees", "Key": key(0), "Expected": test});
        let changes = json!({"x": {"Value": list}});
        let update = json!({"TableName": "trees", "Key": key(0), "AttributeUpdates": changes});
        let text = "UPDATE trees SET x = ? WHERE h = 1 AND r = 0";
        let statement = json!({"Statement": text, "Parameters": [list]});
        for (operation, input) in [
            ("Scan", json!({"TableName": "empty", "ScanFilter": test})),
            ("DeleteItem", delete),
            ("UpdateItem", update),
            ("BatchExecuteStatement", json!({"Statements": [statement]})),
            ("ExecuteTransaction", json!({"TransactStatements": [statement]})),
            ("ExecuteStatement", statement),
        ] {
            let caller = Caller { meter, ..caller(it.stores.host.random()) };
            let result = it.call_as(caller, operation, input).await;
            assert_eq!(result.err().map(|it| it.kind), expected, "{operation}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn item_that_a_write_returns_is_counted_but_never_throttled() {
    let (it, meter) = (Fixture::new(), &Exhausted::default());
    it.call("CreateTable", table("trees", "N", 1)).await.unwrap();
    put(&it, 0, 10_000).await;
    for (id, condition, expected) in
        [(1, "h < r", Some(ErrorKind::ConditionalCheckFailed)), (2, "h > r", None)]
    {
        let input = json!({
            "TableName": "trees",
            "Key": key(0),
            "ConditionExpression": condition,
            "ReturnValues": "ALL_OLD",
            "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
        });
        let result = it.call_as(Caller { meter, ..caller(id) }, "DeleteItem", input).await;
        assert_eq!(result.err().map(|it| it.kind), expected);
        assert!(meter.forced_bytes.swap(0, Relaxed) > 10_000);
    }
}

#[tokio::test(start_paused = true)]
async fn throttled_write_fails_a_whole_batch_of_statements() {
    static IS_OVERLOADED: AtomicBool = AtomicBool::new(false);
    let it = Fixture::on(Arc::new(MemoryHost::rejecting(|request| {
        let rejects = !matches!(request, Request::Read(_)) && IS_OVERLOADED.swap(false, Relaxed);
        rejects.then_some(Response::Error(RequestError::Overloaded { retry_after_ms: 1 }))
    })));
    it.call("CreateTable", table("trees", "N", 1)).await.unwrap();
    let insert = |id| format!("INSERT INTO trees VALUE {{'h': 1, 'r': {id}}}");
    let statements = [0, 1].map(|id| json!({"Statement": insert(id)}));
    let send = || it.call_as(caller(1), "BatchExecuteStatement", json!({"Statements": statements}));
    IS_OVERLOADED.store(true, Relaxed);
    assert_eq!(send().await.unwrap_err().kind, ErrorKind::Throttling);
    assert_eq!(count(&it, None).await, 1);

    // The retry does not report the committed insert as a duplicate.
    let inserted = json!({"TableName": "trees"});
    assert_eq!(send().await.unwrap()["Responses"], json!([inserted, inserted]));
    assert_eq!(count(&it, None).await, 2);
}
