//! The invariants of a table after the faults and the writes have stopped.

use super::gateways::Gateways;
use super::workload::{History, Increment, STABLE};
use crate::base::host::Host;
use crate::testing::requests::{list, number_in, sorted};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Check {
    /// Each index has exactly the projections of the items with its key.
    Index,
    /// Each old image is the previous new one, and the last new one is in the table.
    Stream,
    /// An increment is applied atomically: once if it succeeded, and never if its condition failed.
    Counter,
    /// The TTL deletes the items that are due, and no others.
    Expiry,
    /// The reported lag grows while an index is outdated, and is 0 otherwise.
    Lag,
    /// Deleted tables, indexes and streams leave no records but fences.
    Garbage,
}

pub(super) type Checked<T = ()> = Result<T, (Check, String)>;

pub(super) fn require(check: Check, holds: bool, describe: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err((check, describe())) }
}

/// Checks a table through the API. Returns the number of its items and index entries.
pub(super) async fn check_table(
    gateways: &Gateways,
    history: &Mutex<History>,
    name: &str,
) -> Checked<usize> {
    let (gateway, input) = (gateways.any(), json!({"TableName": name}));
    let table = gateway.call("DescribeTable", input.clone()).await.unwrap()["Table"].take();
    let items = gateway.read_all("Scan", input.clone()).await.unwrap();
    let mut record_count = items.len();
    if name == STABLE {
        check_counters(&items, &history.lock().increments)?;
    }
    for index in
        list(&table["LocalSecondaryIndexes"]).iter().chain(list(&table["GlobalSecondaryIndexes"]))
    {
        let input = json!({"TableName": name, "IndexName": index["IndexName"]});
        let entries = gateways.any().read_all("Scan", input).await;
        let entries = entries.map_err(|error| (Check::Index, error.message))?;
        check_index(&items, index, &entries)?;
        record_count += entries.len();
    }
    if table["StreamSpecification"]["StreamEnabled"] == true {
        let arn = table["LatestStreamArn"].as_str().unwrap();
        let records = read_stream(gateways, arn).await;
        let now_ms = gateways.network.host.now_ms();
        let seen_ms = *history.lock().streams_seen_ms.entry(arn.to_owned()).or_insert(now_ms);
        check_stream(&items, &records, seen_ms)?;
        for record in records.iter().filter(|it| it.get("userIdentity").is_some()) {
            let due_s = number_in(&record["dynamodb"]["OldImage"]["due"]);
            let time_s = record["dynamodb"]["ApproximateCreationDateTime"].as_f64().unwrap();
            let was_due = due_s.is_some_and(|it| it as f64 <= time_s);
            require(Check::Expiry, was_due, || format!("{record} is early"))?;
            gateways.network.count("expiry");
        }
    }
    let ttl = gateway.call("DescribeTimeToLive", input).await.unwrap();
    if ttl["TimeToLiveDescription"]["TimeToLiveStatus"] != "DISABLED" {
        for item in items.iter().filter(|it| it.get("due").is_some()) {
            let is_live = number_in(&item["due"]) > Some(gateways.network.host.now_ms() / 1000);
            require(Check::Expiry, is_live, || format!("{name} still has {item}"))?;
            record_count += 1;
        }
    }
    Ok(record_count)
}

fn check_counters(items: &[Value], increments: &[Increment]) -> Checked {
    let mut counts = vec![0; increments.len()];
    for item in items {
        let (ids, tally) = (list(&item["ids"]["L"]), number_in(&item["tally"]).unwrap_or(0));
        require(Check::Counter, tally == ids.len() as u64, || format!("{item} is inconsistent"))?;
        ids.iter().for_each(|id| counts[number_in(id).unwrap() as usize] += 1);
    }
    for (id, Increment { counter_count, is_applied }) in increments.iter().enumerate() {
        let count = counts[id];
        let expected = if is_applied.unwrap_or(count > 0) { *counter_count } else { 0 };
        require(Check::Counter, count == expected, || {
            format!("increment {id} was counted {count} times instead of {expected}")
        })?;
    }
    Ok(())
}

fn check_index(items: &[Value], index: &Value, entries: &[Value]) -> Checked {
    let key = list(&index["KeySchema"]).iter().map(|it| it["AttributeName"].as_str().unwrap());
    let (key, projection) = (Vec::from_iter(key), &index["Projection"]);
    let is_projected = |name: &str| {
        projection["ProjectionType"] == "ALL"
            || key.iter().chain(&["h", "r"]).any(|it| *it == name)
            || list(&projection["NonKeyAttributes"]).iter().any(|it| it == name)
    };
    let mut expected = items.to_vec();
    expected.retain(|item| key.iter().all(|name| item.get(name).is_some()));
    for item in &mut expected {
        item.as_object_mut().unwrap().retain(|name, _| is_projected(name));
    }
    let (found, expected) = (sorted(entries), sorted(&expected));
    require(Check::Index, found == expected, || {
        let [extra, missing] = [(&found, &expected), (&expected, &found)]
            .map(|(one, other)| one.iter().find(|it| !other.contains(it)));
        format!("{} has {extra:?}, and lacks {missing:?}", index["IndexArn"])
    })
}

/// Only a write that was sent up to `seen_ms` can precede the stream, and lack a record.
fn check_stream(items: &[Value], records: &[Value], seen_ms: u64) -> Checked {
    let key = |item: &Value| [number_in(&item["h"]), number_in(&item["r"])];
    let follows = |image: &Value, previous: Option<&Value>| {
        let may_be_first = number_in(&image["sent"]) <= Some(seen_ms);
        let holds = previous.map_or(may_be_first, |it| it == image);
        require(Check::Stream, holds, || format!("{image} follows {}", json!(previous)))
    };
    let mut replica = BTreeMap::new();
    for record in records.iter().map(|it| &it["dynamodb"]) {
        follows(&record["OldImage"], replica.insert(key(&record["Keys"]), &record["NewImage"]))?;
    }
    items.iter().try_for_each(|item| follows(item, replica.remove(&key(item))))?;
    replica.into_values().try_for_each(|last| follows(&Value::Null, Some(last)))
}

/// Returns the records of all shards. Each page comes from a random gateway.
async fn read_stream(gateways: &Gateways, arn: &str) -> Vec<Value> {
    let stream = gateways.call("DescribeStream", json!({"StreamArn": arn})).await.unwrap();
    let mut records = Vec::new();
    for shard in list(&stream["StreamDescription"]["Shards"]) {
        let id = &shard["ShardId"];
        let input = json!({"StreamArn": arn, "ShardId": id, "ShardIteratorType": "TRIM_HORIZON"});
        let mut position = gateways.call("GetShardIterator", input).await.unwrap();
        loop {
            position["Limit"] = json!(1 + gateways.network.below(50));
            let mut page = gateways.call("GetRecords", position).await.unwrap();
            if list(&page["Records"]).is_empty() {
                break;
            }
            records.append(page["Records"].as_array_mut().unwrap());
            if page["NextShardIterator"].is_null() {
                gateways.network.count("closed shard");
                break;
            }
            position = json!({"ShardIterator": page["NextShardIterator"]});
        }
    }
    records
}
