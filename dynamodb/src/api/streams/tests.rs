use crate::base::error::{ErrorKind, Result};
use crate::testing::requests::{list, table};
use crate::testing::{Fixture, MemoryHost};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

async fn create(fixture: &Fixture, bucket_count: u32) -> Value {
    let mut input = table("things", "N", bucket_count);
    input["StreamSpecification"] = json!({"StreamEnabled": true, "StreamViewType": "OLD_IMAGE"});
    fixture.call("CreateTable", input).await.unwrap()["TableDescription"]["LatestStreamArn"].take()
}

async fn describe(fixture: &Fixture, input: Value) -> Value {
    fixture.call("DescribeStream", input).await.unwrap()["StreamDescription"].take()
}

async fn skip_minutes(count: u64) {
    tokio::time::advance(Duration::from_secs(60 * count)).await;
}

/// The only shard of a table.
struct Shard {
    fixture: Fixture,
    address: Value,
}

impl Shard {
    async fn new() -> Shard {
        let fixture = Fixture::new();
        let mut address = json!({"StreamArn": create(&fixture, 1).await});
        address["ShardId"] =
            describe(&fixture, address.clone()).await["Shards"][0]["ShardId"].take();
        Shard { fixture, address }
    }

    async fn put(&self, key: u64) {
        let item = json!({"h": {"N": "0"}, "r": {"N": key.to_string()}});
        self.fixture.call("PutItem", json!({"TableName": "things", "Item": item})).await.unwrap();
    }

    /// `at` is a sequence or a time in milliseconds, if `kind` requires one.
    async fn seek(&self, kind: &str, at: u64) -> Result<Value> {
        let mut input = self.address.clone();
        input["ShardIteratorType"] = json!(kind);
        input["SequenceNumber"] = json!(kind.ends_with("NUMBER").then(|| format!("1{at:016}0000")));
        input["Timestamp"] = json!((kind == "AT_TIMESTAMP").then_some(at as f64 / 1000.0));
        Ok(self.fixture.call("GetShardIterator", input).await?["ShardIterator"].take())
    }

    /// Returns the keys of the first records from the shard's starting number on.
    async fn keys_from_start(&self) -> String {
        let input = json!({"StreamArn": self.address["StreamArn"]});
        let range = describe(&self.fixture, input).await["Shards"][0]["SequenceNumberRange"].take();
        let sequence = range["StartingSequenceNumber"].as_str().unwrap()[1..17].parse().unwrap();
        keys(&self.read_from("AT_SEQUENCE_NUMBER", sequence).await)
    }

    /// Reads up to 2 records through another node.
    async fn read(&self, iterator: &Value) -> Result<Value> {
        let other = Fixture::on(Arc::clone(&self.fixture.stores.host));
        other.call("GetRecords", json!({"ShardIterator": iterator, "Limit": 2})).await
    }

    async fn read_from(&self, kind: &str, at: u64) -> Value {
        self.read(&self.seek(kind, at).await.unwrap()).await.unwrap()
    }
}

fn keys(page: &Value) -> String {
    let records = list(&page["Records"]).iter();
    records.map(|it| it["dynamodb"]["Keys"]["r"]["N"].as_str().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn iterators_start_where_requested() {
    let (shard, mut times_ms) = (Shard::new().await, Vec::new());
    for key in 1..=5 {
        shard.put(key).await;
        times_ms.push(shard.fixture.stores.host.now_ms());
    }
    for (kind, at, expected) in [
        ("TRIM_HORIZON", 0, "12"),
        ("LATEST", 0, ""),
        ("AT_SEQUENCE_NUMBER", 0, "12"),
        ("AT_SEQUENCE_NUMBER", 2, "23"),
        ("AFTER_SEQUENCE_NUMBER", 2, "34"),
        ("AFTER_SEQUENCE_NUMBER", 5, ""),
        ("AT_TIMESTAMP", 0, "12"),
        ("AT_TIMESTAMP", times_ms[0], "23"),
        ("AT_TIMESTAMP", times_ms[3], "5"),
        ("AT_TIMESTAMP", times_ms[4], ""),
    ] {
        assert_eq!(keys(&shard.read_from(kind, at).await), expected, "{kind} {at}");
    }
    for kind in ["AFTER_SEQUENCE_NUMBER", "AT_TIMESTAMP"] {
        assert_eq!(shard.seek(kind, u64::MAX).await.unwrap_err().kind, ErrorKind::Validation);
    }
    let iterator = shard.seek("LATEST", 0).await.unwrap();
    let absent = json!(iterator.as_str().unwrap().replace("-00000000|", "-00000001|"));
    assert_eq!(shard.read(&absent).await.unwrap_err().kind, ErrorKind::ResourceNotFound);
    assert_eq!(shard.read(&json!("a|b|1|1")).await.unwrap_err().kind, ErrorKind::Validation);
}

#[tokio::test(start_paused = true)]
async fn expired_records_and_iterators_are_reported() {
    let shard = Shard::new().await;
    shard.put(1).await;
    skip_minutes(24 * 60 - 5).await;
    shard.put(2).await;
    assert_eq!(shard.keys_from_start().await, "12");
    let exact = shard.seek("AT_SEQUENCE_NUMBER", 1).await.unwrap();
    let oldest = shard.seek("TRIM_HORIZON", 0).await.unwrap();
    skip_minutes(10).await;
    for result in [shard.read(&exact).await, shard.seek("AT_SEQUENCE_NUMBER", 1).await] {
        assert_eq!(result.unwrap_err().kind, ErrorKind::TrimmedDataAccess);
    }
    let page = shard.read(&oldest).await.unwrap();
    assert_eq!([keys(&page), shard.keys_from_start().await], ["2", "2"]);
    skip_minutes(10).await;
    assert_eq!(shard.read(&oldest).await.unwrap_err().kind, ErrorKind::ExpiredIterator);
    assert_eq!(keys(&shard.read(&page["NextShardIterator"]).await.unwrap()), "");

    skip_minutes(24 * 60).await;
    assert_eq!(shard.keys_from_start().await, "");
    let empty = shard.read_from("TRIM_HORIZON", 0).await;
    shard.put(3).await;
    assert_eq!(keys(&shard.read(&empty["NextShardIterator"]).await.unwrap()), "3");
}

#[tokio::test(start_paused = true)]
async fn shard_of_a_deleted_table_is_read_to_its_end() {
    let shard = Shard::new().await;
    for key in 1..=3 {
        shard.put(key).await;
    }
    shard.fixture.call("DeleteTable", json!({"TableName": "things"})).await.unwrap();
    let first = shard.read_from("TRIM_HORIZON", 0).await;
    let last = shard.read(&first["NextShardIterator"]).await.unwrap();
    assert_eq!((keys(&last).as_str(), last.get("NextShardIterator")), ("3", None));
    let stream = describe(&shard.fixture, shard.address.clone()).await;
    let end = &stream["Shards"][0]["SequenceNumberRange"]["EndingSequenceNumber"];
    assert_eq!(end, "100000000000000030000");
    assert_eq!(end, &last["Records"][0]["dynamodb"]["SequenceNumber"]);
}

#[tokio::test(start_paused = true)]
async fn removal_by_ttl_has_the_identity_of_the_service() {
    let shard = Shard::new().await;
    let ttl = json!({"Enabled": true, "AttributeName": "r"});
    let input = json!({"TableName": "things", "TimeToLiveSpecification": ttl});
    shard.fixture.call("UpdateTimeToLive", input).await.unwrap();
    shard.put(shard.fixture.stores.host.now_ms() / 1000).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    let page = shard.read_from("TRIM_HORIZON", 0).await;
    let [insert, removal] = list(&page["Records"]) else { panic!("{page}") };
    assert_eq!(insert.get("userIdentity"), None);
    assert_eq!(removal["userIdentity"]["PrincipalId"], "dynamodb.amazonaws.com");
    assert_eq!(removal["eventName"], "REMOVE");
    assert_eq!(removal["dynamodb"]["OldImage"], insert["dynamodb"]["Keys"]);
    assert_eq!(removal["dynamodb"]["StreamViewType"], "OLD_IMAGE");
}

#[tokio::test(start_paused = true)]
async fn streams_of_one_millisecond_and_their_shards_are_listed_in_pages() {
    let fixture = Fixture::on(Arc::new(MemoryHost::stopped()));
    let arn = create(&fixture, 2).await;
    for view_type in [None, Some("KEYS_ONLY")] {
        let stream = json!({"StreamEnabled": view_type.is_some(), "StreamViewType": view_type});
        let input = json!({"TableName": "things", "StreamSpecification": stream});
        fixture.call("UpdateTable", input.clone()).await.unwrap();
        assert_eq!(
            fixture.call("UpdateTable", input).await.unwrap_err().kind,
            ErrorKind::Validation
        );
    }
    let first = fixture.call("ListStreams", json!({"Limit": 1})).await.unwrap();
    assert_eq!(first["LastEvaluatedStreamArn"], arn);
    let last = fixture.call("ListStreams", json!({"ExclusiveStartStreamArn": arn})).await.unwrap();
    assert_eq!((list(&last["Streams"]).len(), last.get("LastEvaluatedStreamArn")), (1, None));

    let mut input = json!({"StreamArn": arn});
    let whole = describe(&fixture, input.clone()).await;
    assert_eq!(whole["StreamStatus"], "DISABLED");
    input["Limit"] = json!(1);
    for shard in 0..2 {
        let mut page = describe(&fixture, input.clone()).await;
        assert_eq!(page["Shards"], json!([whole["Shards"][shard]]));
        input["ExclusiveStartShardId"] = page["LastEvaluatedShardId"].take();
    }
    assert_eq!(input["ExclusiveStartShardId"], Value::Null);
}
