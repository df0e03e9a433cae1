//! Compares one record of each kind with `format.txt`. A difference is a change of the stored
//! format, which needs a migration.

use super::requests::{multi_attribute_index, number, table};
use super::{Fixture, MemoryHost};
use crate::base::codec::encode;
use crate::model::layout::catalog;
use crate::model::records::Pending;
use crate::model::schema::PartId;
use serde_json::json;
use std::sync::Arc;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::storage::{PageLimits, Span};

#[tokio::test(start_paused = true)]
async fn stored_format_is_unchanged() {
    let host = Arc::new(MemoryHost::stopped());
    let (it, mut trees) = (Fixture::on(host.clone()), table("trees", "N", 2));
    trees["AttributeDefinitions"][0]["AttributeType"] = "S".into();
    trees["StreamSpecification"] = json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"});
    let wide = multi_attribute_index("wide", &["b", "h"], &["r", "a"]);
    trees["GlobalSecondaryIndexes"].as_array_mut().unwrap().push(wide);
    let ttl = json!({"AttributeName": "a", "Enabled": true});
    let item = json!({"h": {"S": "o\0k"}, "r": {"N": "-1.50"}, "a": number(7), "b": number(0)});
    let puts = json!([{"Put": {"TableName": "trees", "Item": item}}]);
    for (operation, input) in [
        ("CreateTable", table("felled", "B", 1)),
        ("DeleteTable", json!({"TableName": "felled"})),
        ("CreateTable", trees),
        ("UpdateTimeToLive", json!({"TableName": "trees", "TimeToLiveSpecification": ttl})),
        ("TransactWriteItems", json!({"TransactItems": puts, "ClientRequestToken": "once"})),
    ] {
        it.call(operation, input).await.unwrap();
    }
    let entries = vec![(PartId(2), Some(catalog::restore_marker()))];
    let pending = encode(&Pending { since_ms: 1, item_bytes: 3, entries });
    let mut text = format!("{}\n", pending.escape_ascii());
    let all = Span::tokens(0, u64::MAX);
    for entry in host.storage(KeyspaceId(0)).leader.scan(&all, PageLimits::UNLIMITED, 0).entries {
        let (partition, sort) = entry.key.parts().unwrap();
        let fields = [partition, sort, &entry.values[0].value];
        text += &(fields.map(|it| it.escape_ascii().to_string()).join(" | ") + "\n");
    }
    assert!(text == include_str!("format.txt"), "the records are now:\n{text}");
}
