"""Creates and reads tables through boto3's resource interface."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import boto3
import pytest
from boto3.dynamodb.types import TypeDeserializer
from botocore.config import Config
from botocore.exceptions import ClientError

from launcher import Node

Item = dict[str, Any]
STREAM = {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}


def connect(url: str, retry_count: int = 10, **credentials: str) -> Any:
    """Returns a boto3 resource."""
    config = Config(retries={"max_attempts": retry_count})
    return boto3.resource("dynamodb", endpoint_url=url, config=config, **credentials)


def drop_default_keyspace(node: Node) -> None:
    """Saves the time that joins and backups spend on its tablets."""
    node.cli("status", "--wait")
    node.cli("keyspace", "drop", "default")


@contextmanager
def fails_with(code: str) -> Iterator[Any]:
    with pytest.raises(ClientError) as raised:
        yield raised
    assert raised.value.response["Error"]["Code"] == code, raised.value


def key_schema(*names: str) -> list[Item]:
    pairs = zip(names, ["HASH", "RANGE"], strict=False)
    return [{"AttributeName": name, "KeyType": kind} for name, kind in pairs]


def attributes(**types: str) -> list[Item]:
    return [{"AttributeName": name, "AttributeType": kind} for name, kind in types.items()]


def index(name: str, *key: str) -> Item:
    projection = {"ProjectionType": "ALL"}
    return {"IndexName": name, "KeySchema": key_schema(*key), "Projection": projection}


def create_table(db: Any, name: str, **settings: Any) -> Any:
    """By default, the key is the string `id`."""
    defaults = {"KeySchema": key_schema("id"), "AttributeDefinitions": attributes(id="S")}
    return db.create_table(TableName=name, BillingMode="PAY_PER_REQUEST", **defaults | settings)


def create_orders(db: Any, name: str, count: int) -> Any:
    """Creates and fills a table that has both kinds of index, and a stream."""
    table = create_table(
        db,
        name,
        KeySchema=key_schema("customer", "id"),
        AttributeDefinitions=attributes(customer="S", id="N", price="N", product="S"),
        LocalSecondaryIndexes=[index("by-price", "customer", "price")],
        GlobalSecondaryIndexes=[index("by-product", "product", "id")],
        StreamSpecification=STREAM,
    )
    with table.batch_writer() as batch:
        for n in range(count):
            batch.put_item({"customer": f"c{n % 10}", "id": n, "price": -n, "product": f"p{n % 3}"})
    return table


def increment(key: str, amount: int = 1) -> Item:
    """Returns the parameters of an update that adds to the attribute `n`."""
    values = {":n": amount}
    return {"Key": {"id": key}, "UpdateExpression": "ADD n :n", "ExpressionAttributeValues": values}


def read_all(table: Any, operation: str, **parameters: Any) -> list[Item]:
    pages = table.meta.client.get_paginator(operation).paginate(TableName=table.name, **parameters)
    return [item for page in pages for item in page["Items"]]


def scan(table: Any, **parameters: Any) -> list[Item]:
    """Returns the items in order of `id`. Except for an index, the read is consistent."""
    items = read_all(table, "scan", ConsistentRead="IndexName" not in parameters, **parameters)
    return sorted(items, key=lambda item: item["id"])


def connect_streams(table: Any) -> Any:
    return boto3.client("dynamodbstreams", endpoint_url=table.meta.client.meta.endpoint_url)


def shards(table: Any) -> list[Item]:
    output = connect_streams(table).describe_stream(StreamArn=table.latest_stream_arn)
    return list(output["StreamDescription"]["Shards"])


def stream_records(table: Any) -> Iterator[Item]:
    streams, arn = connect_streams(table), table.latest_stream_arn
    for shard in shards(table):
        iterator = streams.get_shard_iterator(
            StreamArn=arn, ShardId=shard["ShardId"], ShardIteratorType="TRIM_HORIZON"
        )["ShardIterator"]
        while iterator and (page := streams.get_records(ShardIterator=iterator))["Records"]:
            yield from page["Records"]
            iterator = page.get("NextShardIterator")


def replay_stream(table: Any) -> list[Item]:
    """Returns the items that the stream produces. Fails if a record is missing or repeated."""
    items: dict[Any, Item] = {}
    for record in stream_records(table):
        key, old, new = (
            TypeDeserializer().deserialize({"M": record["dynamodb"].get(name, {})})
            for name in ["Keys", "OldImage", "NewImage"]
        )
        assert items.get(key["id"], {}) == old
        items[key["id"]] = new
    return [item for _, item in sorted(items.items()) if item]
