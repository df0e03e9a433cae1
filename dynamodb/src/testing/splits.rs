//! Streams and global indexes while tablets split.

use super::requests::{list, number, number_in, table};
use super::{Fixture, MemoryHost};
use futures_util::future::{join, join_all};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use treering_replication::base::ids::KeyspaceId;

const ITEM_COUNT: u64 = 64;

/// A table with a stream and 16 buckets, in a keyspace that starts with 2 tablets.
struct Trees {
    host: Arc<MemoryHost>,
    fixture: Fixture,
    arn: Value,
}

impl Trees {
    async fn new() -> Trees {
        let (host, mut input) = (Arc::new(MemoryHost::with_tablets(2)), table("trees", "N", 16));
        input["StreamSpecification"] =
            json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"});
        let fixture = Fixture::on(host.clone());
        let mut table = fixture.call("CreateTable", input).await.unwrap();
        Trees { host, fixture, arn: table["TableDescription"]["LatestStreamArn"].take() }
    }

    /// Writes all items at once. Only the attribute `b` adds them to the global index.
    async fn put_all(&self, attribute: &str, value: u64) {
        let puts = (0..ITEM_COUNT).map(number).map(async |key| {
            let item = json!({"h": key, "r": key, "a": key, attribute: number(value)});
            self.fixture.call("PutItem", json!({"TableName": "trees", "Item": item})).await.unwrap()
        });
        join_all(puts).await;
    }

    /// Lists the shards in small pages.
    async fn shards(&self, parent: Option<&Value>) -> Vec<Value> {
        let filter = parent.map(|id| json!({"Type": "CHILD_SHARDS", "ShardId": id}));
        let mut input = json!({"StreamArn": self.arn, "ShardFilter": filter, "Limit": 3});
        let mut shards = Vec::new();
        loop {
            let output = self.fixture.call("DescribeStream", input.clone()).await.unwrap();
            let page = &output["StreamDescription"];
            assert_eq!(page["StreamStatus"], "ENABLED");
            shards.extend_from_slice(list(&page["Shards"]));
            let Some(last) = page.get("LastEvaluatedShardId") else { return shards };
            input["ExclusiveStartShardId"] = last.clone();
        }
    }

    async fn read(&self, id: &Value) -> Value {
        let input =
            json!({"StreamArn": self.arn, "ShardId": id, "ShardIteratorType": "TRIM_HORIZON"});
        let position = self.fixture.call("GetShardIterator", input).await.unwrap();
        self.fixture.call("GetRecords", position).await.unwrap()
    }

    /// Returns the numbers of transactions across tablets and of rejected reads, and resets them.
    fn take_counts(&self) -> [usize; 2] {
        let storage = &mut *self.host.storage(KeyspaceId(0));
        [&mut storage.distributed_count, &mut storage.rejected_count].map(std::mem::take)
    }
}

async fn run_maintenance() {
    tokio::time::sleep(Duration::from_secs(5)).await;
}

#[tokio::test(start_paused = true)]
async fn streamed_put_takes_one_entry_after_a_split() {
    let trees = Trees::new().await;
    trees.host.split_to(8);
    trees.put_all("age", 0).await;
    assert!(trees.take_counts()[0] > 0);
    run_maintenance().await;
    trees.take_counts();
    trees.put_all("age", 1).await;
    assert_eq!(trees.take_counts(), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn records_of_an_item_continue_in_a_child_shard() {
    let trees = Trees::new().await;
    for (round, count) in (0..).zip([8, 64, 128]) {
        trees.host.split_to(count);
        trees.put_all("age", 2 * round).await;
        run_maintenance().await;
        trees.put_all("age", 2 * round + 1).await;
    }
    let (shards, mut items) = (trees.shards(None).await, BTreeMap::<_, Vec<_>>::new());
    assert_eq!(shards.len(), 2 + 8 + 16);
    for shard in &shards {
        let (id, page) = (&shard["ShardId"], trees.read(&shard["ShardId"]).await);
        let children = trees.shards(Some(id)).await;
        assert!(shards.iter().filter(|it| it["ParentShardId"] == *id).eq(&children));
        assert_eq!(page["NextShardIterator"].is_string(), children.is_empty());
        let range = &shard["SequenceNumberRange"];
        let mut last = &range["StartingSequenceNumber"];
        for record in list(&page["Records"]).iter().map(|it| &it["dynamodb"]) {
            last = &record["SequenceNumber"];
            let sequence: u128 = last.as_str().unwrap().parse().unwrap();
            let earlier = items.entry(number_in(&record["Keys"]["h"])).or_default();
            assert_eq!(record["NewImage"]["age"], number(earlier.len() as u64));
            if let Some(&(previous_id, previous)) = earlier.last() {
                assert!(
                    [id, &shard["ParentShardId"]].contains(&previous_id) && previous < sequence
                );
            }
            earlier.push((id, sequence));
        }
        assert_eq!(range.get("EndingSequenceNumber"), (!children.is_empty()).then_some(last));
    }
    assert_eq!(Vec::from_iter(items.values().map(Vec::len)), [6; ITEM_COUNT as usize]);
}

#[tokio::test(start_paused = true)]
async fn stream_is_not_purged_with_its_closed_shards() {
    let trees = Trees::new().await;
    trees.host.split_to(4);
    for age in 0..2 {
        run_maintenance().await;
        trees.put_all("age", age).await;
        tokio::time::advance(Duration::from_secs(13 * 3600)).await;
    }
    run_maintenance().await;
    let mut count = 0;
    for shard in trees.shards(None).await {
        count += list(&trees.read(&shard["ShardId"]).await["Records"]).len() as u64;
    }
    assert_eq!(count, ITEM_COUNT);
}

#[tokio::test(start_paused = true)]
async fn index_needs_no_sweep_during_or_after_a_split() {
    let trees = Trees::new().await;
    for value in 0..2 {
        // The first writes have begun with the earlier count.
        join(trees.put_all("b", value), async { trees.host.split_to(16) }).await;
        assert_eq!(trees.take_counts()[1] > 0, value == 0);
        let input = json!({"TableName": "trees", "IndexName": "global"});
        let entries = trees.fixture.read_all("Scan", input).await.unwrap();
        assert_eq!(entries.iter().filter(|it| it["b"] == number(value)).count() as u64, ITEM_COUNT);
    }
}
