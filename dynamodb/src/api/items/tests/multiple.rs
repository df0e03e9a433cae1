//! Batches and transactions.

use super::setup::{Things, item, key, members, with};
use crate::base::error::ErrorKind;
use serde_json::{Value, json};

const ARN: &str = "arn:aws:dynamodb:x:1:table/things";

fn part(kind: &str, input: Value) -> Value {
    json!({kind: with(json!({"TableName": "things"}), input)})
}

fn add(number: usize, name: &str) -> Value {
    let input = json!({"Key": key(number), "UpdateExpression": format!("ADD {name} :v")});
    part("Update", with(input, json!({"ExpressionAttributeValues": {":v": {"N": "1"}}})))
}

#[tokio::test(start_paused = true)]
async fn batch_is_validated_before_any_write() {
    let things = Things::new(1, 1).await;
    let put = |item| json!({"PutRequest": {"Item": item}});
    let delete = json!({"DeleteRequest": {"Key": key(0)}});
    let batch = |more| json!({"RequestItems": {ARN: [delete], "things": more}});
    for (more, expected) in [
        (vec![put(key(0))], "duplicates"),
        (vec![put(json!({}))], "does not match the schema"),
        (vec![put(with(key(1), json!({"l": {"S": "x"}})))], "Index Key l"),
        (vec![json!({"PutRequest": {}})], "things.member.1.member.putRequest.item"),
        ((1..26).map(key).map(put).collect(), "Too many items"),
    ] {
        things.rejects("BatchWriteItem", batch(more), expected).await;
    }
    assert_eq!(things.get(0).await, item(0, 1));
    let output = things.ok("BatchWriteItem", batch(vec![put(key(1))])).await;
    assert_eq!(output, json!({"UnprocessedItems": {}}));
    assert_eq!([things.get(0).await, things.get(1).await], [Value::Null, key(1)]);
}

#[tokio::test(start_paused = true)]
async fn large_batches_are_cut_and_large_transactions_rejected() {
    let things = Things::new(40, 409_000).await;
    let read = |keys| json!({ARN: {"Keys": keys, "ProjectionExpression": "p, r"}});
    let keys = Vec::from_iter((0..41).map(key));
    assert_eq!(
        things.ok("BatchGetItem", json!({"RequestItems": read(&keys[..])})).await,
        json!({"Responses": {ARN: keys[..39]}, "UnprocessedKeys": read(&keys[39..])})
    );
    let gets = Vec::from_iter((0..11).map(|it| part("Get", json!({"Key": key(it)}))));
    things.rejects("TransactGetItems", json!({"TransactItems": gets}), "4MB").await;
    let puts = Vec::from_iter((0..11).map(|it| part("Put", json!({"Item": item(it, 400_000)}))));
    things.rejects("TransactWriteItems", json!({"TransactItems": puts}), "4MB").await;
}

#[tokio::test(start_paused = true)]
async fn canceled_transaction_has_a_reason_for_each_part() {
    let things = Things::new(1, 1).await;
    let transaction = |second| json!({"TransactItems": [add(1, "n"), second]});
    let check = json!({
        "Key": key(0),
        "ConditionExpression": "attribute_not_exists(p)",
        "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
    });
    for (second, code, returned) in [
        (part("ConditionCheck", check), "ConditionalCheckFailed", item(0, 1)),
        (add(0, "t"), "ValidationError", Value::Null),
        (part("Delete", json!({"Key": {}})), "ValidationError", Value::Null),
    ] {
        let error = things.call("TransactWriteItems", transaction(second)).await.unwrap_err();
        assert!(error.message.ends_with(&format!("[None, {code}]")), "{error:?}");
        let reasons = &members(&error)["CancellationReasons"];
        assert_eq!((&reasons[0], &reasons[1]["Item"]), (&json!({"Code": "None"}), &returned));
    }
    for (second, expected) in [
        (add(1, "m"), "multiple operations on one item"),
        (json!({}), "can only contain one of"),
        (part("Update", json!({"Key": key(0)})), "2.member.update.updateExpression"),
        (part("Put", json!({"Item": with(key(0), json!({"g": {"S": ""}}))})), "empty string"),
    ] {
        things.rejects("TransactWriteItems", transaction(second), expected).await;
    }
    let invalid = json!({"TransactItems": vec![part("Delete", json!({"Key": {}})); 2]});
    let error = things.call("TransactWriteItems", invalid).await.unwrap_err();
    assert!(error.message.ends_with("[ValidationError, None]"), "{error:?}");
    let gets = [1, 0].map(|it| part("Get", json!({"Key": key(it)})));
    let output = things.ok("TransactGetItems", json!({"TransactItems": gets})).await;
    assert_eq!(output, json!({"Responses": [{}, {"Item": item(0, 1)}]}));
}

#[tokio::test(start_paused = true)]
async fn client_token_applies_a_transaction_once() {
    let things = Things::new(0, 0).await;
    let common = json!({"ClientRequestToken": "t", "ReturnConsumedCapacity": "TOTAL"});
    let transaction = |part| with(common.clone(), json!({"TransactItems": [part]}));
    for label in ["WriteCapacityUnits", "ReadCapacityUnits"] {
        let output = things.ok("TransactWriteItems", transaction(add(0, "n"))).await;
        assert_eq!(output["ConsumedCapacity"][0][label], 2.0);
    }
    let mut returning = add(0, "n");
    returning["Update"]["ReturnValuesOnConditionCheckFailure"] = "ALL_OLD".into();
    for other in [add(0, "m"), add(1, "n"), returning] {
        let error = things.call("TransactWriteItems", transaction(other)).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::IdempotentParameterMismatch);
    }
    assert_eq!(things.get(0).await, with(key(0), json!({"n": {"N": "1"}})));
}
