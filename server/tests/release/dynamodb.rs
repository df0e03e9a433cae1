//! A client of the DynamoDB API, and checks of the table that `tests/compat/orders.py` writes.

use crate::contents::{includes, items};
use crate::process::{ServerProcess, free_addresses, wait_until};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

/// Sends an HTTP/1.0 request, and returns the status and the body of the response.
pub(crate) fn http(address: &str, request: &str) -> (u16, String) {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

fn id_of(item: &Value) -> u64 {
    item["id"]["N"].as_str().unwrap().parse().unwrap()
}

/// A single node that serves the DynamoDB API.
pub(crate) struct DynamoDbNode {
    pub(crate) node: ServerProcess,
    address: String,
}

impl DynamoDbNode {
    pub(crate) fn start(data: &Path) -> DynamoDbNode {
        let (addresses, [address, _]) = (free_addresses(), free_addresses());
        let mut command = ServerProcess::serve_command(data, &addresses);
        command.args(["--cluster", "fixture", "--dynamodb-listen", &address]);
        let mut node = ServerProcess::spawn(command, &addresses[0]);
        node.wait_until_serving();
        DynamoDbNode { node, address }
    }

    pub(crate) fn send(&self, operation: &str, request: &Value) -> (u16, String) {
        let is_stream = matches!(operation, "DescribeStream" | "GetShardIterator" | "GetRecords");
        let (service, body) = (if is_stream { "Streams" } else { "" }, request.to_string());
        let request = format!(
            "POST / HTTP/1.0\r\nX-Amz-Target: DynamoDB{service}_20120810.{operation}\r\n\
             Content-Type: application/x-amz-json-1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        http(&self.address, &request)
    }

    /// Sends a request that must succeed.
    pub(crate) fn call(&self, operation: &str, request: &Value) -> Value {
        let (status, body) = self.send(operation, request);
        assert_eq!(status, 200, "{operation} of {request}: {body}");
        serde_json::from_str(&body).unwrap()
    }

    fn scan(&self, mut request: Value) -> Value {
        request["TableName"] = "orders".into();
        let mut found = self.call("Scan", &request)["Items"].take();
        found.as_array_mut().unwrap().sort_by_key(id_of);
        found
    }

    fn shards(&self, stream: &Value) -> Value {
        self.call("DescribeStream", &json!({"StreamArn": stream}))["StreamDescription"]["Shards"]
            .take()
    }

    /// Returns the name, the old image and the new image of each record, item by item.
    fn events(&self, stream: &Value) -> Value {
        let mut records = Vec::new();
        for shard in items(&self.shards(stream)) {
            let mut start = json!({"StreamArn": stream, "ShardId": shard["ShardId"]});
            start["ShardIteratorType"] = "TRIM_HORIZON".into();
            let mut iterator = self.call("GetShardIterator", &start)["ShardIterator"].take();
            while !iterator.is_null() {
                let mut page = self.call("GetRecords", &json!({"ShardIterator": iterator}));
                if page["Records"][0].is_null() {
                    break;
                }
                records.extend(items(&page["Records"]).cloned());
                iterator = page["NextShardIterator"].take();
            }
        }
        records.sort_by_key(|it| id_of(&it["dynamodb"]["Keys"]));
        let image = |record: &Value, name| record["dynamodb"][name].clone();
        let event =
            |it: &Value| json!([it["eventName"], image(it, "OldImage"), image(it, "NewImage")]);
        records.iter().map(event).collect()
    }

    /// Checks the definition, the items, both indexes and, if `expected` has it, the stream.
    pub(crate) fn verify_orders(&self, expected: &Value) {
        let name = json!({"TableName": "orders"});
        let table = &self.call("DescribeTable", &name)["Table"];
        assert!(includes(table, &expected["table"]), "{table} differs from {}", expected["table"]);
        let ttl = &self.call("DescribeTimeToLive", &name)["TimeToLiveDescription"];
        assert_eq!(*ttl, json!({"TimeToLiveStatus": "ENABLED", "AttributeName": "expires"}));
        assert_eq!(self.scan(json!({})), expected["items"]);
        assert_eq!(self.scan(json!({"IndexName": "by-price"})), expected["items"]);
        wait_until("the global index equals the table", || {
            self.scan(json!({"IndexName": "by-product"})) == expected["items"]
        });
        if let Some(events) = expected.get("events") {
            assert_eq!(self.events(&table["LatestStreamArn"]), *events);
        }
    }

    /// Changes both index keys of the last item, which it finds by its key. Updates `expected`.
    pub(crate) fn change_order(&self, expected: &mut Value) {
        let item = expected["items"].as_array_mut().unwrap().last_mut().unwrap();
        let old = item.clone();
        (item["price"], item["product"]) = (json!({"N": "-7"}), json!({"S": "changed"}));
        let put = json!({"TableName": "orders", "Item": item, "ReturnValues": "ALL_OLD"});
        assert_eq!(self.call("PutItem", &put)["Attributes"], old);
        if let Some(Value::Array(events)) = expected.get_mut("events") {
            let position = events.iter().rposition(|it| it[2] == old).unwrap();
            events.insert(position + 1, json!(["MODIFY", old, put["Item"]]));
        }
    }

    pub(crate) fn shard_count(&self, expected: &Value) -> usize {
        items(&self.shards(&expected["table"]["LatestStreamArn"])).count()
    }
}
