"""A DynamoDB table with indexes and a stream, and a model of its contents."""

import contextlib
import http.client
import itertools
import json
import time
import uuid
from typing import Any

from cluster import RETRY_S, CheckError, expect

from launcher import Node, wait_until

Item = dict[str, Any]
KEY_COUNT = 24
# The time at which the TTL deletes an item, in the year 2286.
EXPIRES = {"N": "9999999999"}
EVERY_TYPE = [
    *({"B": "AP8="}, {"BOOL": True}, {"NULL": True}, {"N": "-1.5"}, {"M": {"é": {"S": ""}}}),
    *({"SS": ["a", "b"]}, {"NS": ["1", "2"]}, {"BS": ["AQ=="]}),
]


def key_schema(*names: str) -> list[Item]:
    pairs = zip(names, ["HASH", "RANGE"], strict=False)
    return [{"AttributeName": name, "KeyType": kind} for name, kind in pairs]


def index(name: str, *keys: str) -> list[Item]:
    projection = {"ProjectionType": "ALL"}
    return [{"IndexName": name, "KeySchema": key_schema(*keys), "Projection": projection}]


def id_of(item: Item) -> int:
    return int(item["id"]["N"])


class Orders:
    """Creates the table `orders`. Like an SDK, it retries a request on the other nodes."""

    def __init__(self, nodes: list[Node]) -> None:
        self.addresses = itertools.cycle([it.dynamodb_address for it in nodes])
        self.items: dict[int, Item] = {}
        # The name, the old image and the new image of each stream record, by the ID of the item.
        self.events: dict[int, list[list[Any]]] = {}
        self.write_count = 0
        types = {"customer": "S", "id": "N", "price": "N", "product": "S"}
        self.stream = self.call(
            "CreateTable",
            TableName="orders",
            AttributeDefinitions=[{"AttributeName": k, "AttributeType": types[k]} for k in types],
            KeySchema=key_schema("customer", "id"),
            LocalSecondaryIndexes=index("by-price", "customer", "price"),
            GlobalSecondaryIndexes=index("by-product", "product"),
            StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"},
            BillingMode="PAY_PER_REQUEST",
            Tags=[{"Key": "treering:buckets", "Value": "4"}],
        )["TableDescription"]["LatestStreamArn"]
        ttl = {"Enabled": True, "AttributeName": "expires"}
        self.call("UpdateTimeToLive", TableName="orders", TimeToLiveSpecification=ttl)

    def call(self, operation: str, **request: Any) -> Any:
        is_stream = operation in ("DescribeStream", "GetShardIterator", "GetRecords")
        headers = {
            "X-Amz-Target": f"DynamoDB{'Streams' * is_stream}_20120810.{operation}",
            "Content-Type": "application/x-amz-json-1.0",
            "amz-sdk-invocation-id": str(uuid.uuid4()),
        }
        start = time.monotonic()
        for number in itertools.count(1):
            headers["amz-sdk-request"] = f"attempt={number}"
            connection = http.client.HTTPConnection(next(self.addresses), timeout=RETRY_S)
            try:
                with contextlib.closing(connection):
                    connection.request("POST", "/", json.dumps(request), headers)
                    response = connection.getresponse()
                    status, body = response.status, response.read().decode()
            except (OSError, http.client.HTTPException) as error:
                status, body = 500, str(error)
            if status == 200:
                return json.loads(body)
            if (status < 500 and "Thr" not in body) or time.monotonic() - start > RETRY_S:
                raise CheckError(f"{operation} of {request} failed: {body}")
            time.sleep(0.05)

    def write(self) -> None:
        """Puts, updates or deletes the next item, which must have its last state."""
        number, self.write_count = self.write_count, self.write_count + 1
        item_id = number % KEY_COUNT
        key: Item = {"customer": {"S": f"c{item_id % 7}"}, "id": {"N": str(item_id)}}
        old, product = self.items.pop(item_id, None), {"S": f"p{number % 5}"}
        request = {"TableName": "orders", "ReturnValues": "ALL_OLD"}
        new: Item | None
        if old is None:
            fields = {"price": {"N": str(number)}, "product": product, "expires": EXPIRES}
            name, new = "INSERT", key | fields | {"details": {"L": EVERY_TYPE}}
            response = self.call("PutItem", Item=new, **request)
        elif number % 5 == 0:
            name, new = "REMOVE", None
            response = self.call("DeleteItem", Key=key, **request)
        else:
            price = {"N": str(int(old["price"]["N"]) + 1)}
            name, new = "MODIFY", old | {"price": price, "product": product}
            response = self.call(
                "UpdateItem",
                Key=key,
                UpdateExpression="SET product = :product ADD price :one",
                ExpressionAttributeValues={":product": product, ":one": {"N": "1"}},
                **request,
            )
        expect(f"item {item_id}", response.get("Attributes"), old)
        self.items |= {item_id: new} if new else {}
        self.events.setdefault(item_id, []).append([name, old, new])

    def scan(self, **request: str) -> list[Item]:
        return sorted(self.call("Scan", TableName="orders", **request)["Items"], key=id_of)

    def shards(self) -> Any:
        return self.call("DescribeStream", StreamArn=self.stream)["StreamDescription"]["Shards"]

    def check(self) -> None:
        """Compares the table, its indexes and its stream with the model."""
        items = sorted(self.items.values(), key=id_of)
        expect("the items", self.scan(), items)
        expect("the local index", self.scan(IndexName="by-price"), items)
        wait_until(lambda: self.scan(IndexName="by-product") == items, "the global index is right")
        events: dict[int, list[list[Any]]] = {}
        for shard in self.shards():
            start = {"ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}
            at = self.call("GetShardIterator", StreamArn=self.stream, **start)["ShardIterator"]
            while at and (page := self.call("GetRecords", ShardIterator=at))["Records"]:
                for it in page["Records"]:
                    images = [it["dynamodb"].get(name) for name in ("OldImage", "NewImage")]
                    item_id = id_of(it["dynamodb"]["Keys"])
                    events.setdefault(item_id, []).append([it["eventName"], *images])
                at = page.get("NextShardIterator")
        expect("the stream", events, self.events)
