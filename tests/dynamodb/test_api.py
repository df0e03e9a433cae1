"""A tour of the API through boto3's resource interface, on one node."""

import re
import sys
import time
from decimal import Decimal
from typing import Any

from boto3.dynamodb.conditions import Attr, Key

from launcher import REPOSITORY, Node, run, wait_until
from tables import (
    STREAM,
    connect,
    create_orders,
    create_table,
    fails_with,
    increment,
    read_all,
    replay_stream,
    scan,
    stream_records,
)


def test_readme_example_runs_as_printed(node: Node) -> None:
    readme = (REPOSITORY / "README.md").read_text()
    [code] = re.findall(r"```python\n(import boto3\n.*?)```", readme, re.DOTALL)
    code, count = re.subn(r"http://127\.0\.0\.1:8000", node.url, code)
    assert (count, len(code.splitlines())) == (1, 5)
    variables: dict[str, Any] = dict.fromkeys(re.findall(r"`(AWS_\w+)`", readme), "local")
    run(sys.executable, "-c", code, **variables)
    assert scan(connect(node.url).Table("trees")) == [{"id": "oak", "age": 600}]


def test_recreated_table_is_empty(db: Any) -> None:
    table = create_table(db, "recreated")
    table.wait_until_exists()
    table.put_item(Item={"id": "a"})
    assert table in db.tables.page_size(1)
    with fails_with("ResourceInUseException"):
        create_table(db, table.name)
    table.delete()
    table.wait_until_not_exists()
    with fails_with("ResourceNotFoundException"):
        table.get_item(Key={"id": "a"})
    assert scan(create_table(db, table.name)) == []


def test_url_path_selects_separate_tables(node: Node, db: Any) -> None:
    create_table(db, "separate").put_item(Item={"id": "a"})
    assert scan(create_table(connect(f"{node.url}/staging"), "separate")) == []
    assert "dynamodb-staging" in node.cli("status")


def test_all_types_survive_a_round_trip(db: Any) -> None:
    item = {
        "id": 'é\0"\\🌳',
        "numbers": [Decimal("9" * 38), Decimal("-1E-128"), 0],
        "sets": [{"a", ""}, {1, Decimal("0.5")}, {b"\0", b"\xff"}],
        "map": {"empty": [{}, [], "", b""], "yes": True, "null": None},
        "large": bytes(range(256)) * 1500,
    }
    table = create_table(db, "types")
    table.put_item(Item=item)
    assert scan(table) == [item]
    with fails_with("ValidationException"):
        table.put_item(Item=item | {"more": "x" * 30_000})


def test_conditions_guard_updates(db: Any) -> None:
    table, key = create_table(db, "conditions"), {"id": "oak"}
    table.put_item(Item=key | {"age": 1, "rings": [1], "old": True})
    update = {
        "Key": key,
        "UpdateExpression": "SET age = age + :one, rings = list_append(rings, :ring) REMOVE #old",
        "ConditionExpression": Attr("age").lt(2) & Attr("rings").size().eq(1),
        "ExpressionAttributeNames": {"#old": "old"},
        "ExpressionAttributeValues": {":one": 1, ":ring": [2]},
    }
    expected = key | {"age": 2, "rings": [1, 2]}
    assert table.update_item(**update, ReturnValues="ALL_NEW")["Attributes"] == expected
    with fails_with("ConditionalCheckFailedException") as raised:
        table.update_item(**update, ReturnValuesOnConditionCheckFailure="ALL_OLD")
    assert raised.value.response["Item"]["age"] == {"N": "2"}
    assert table.delete_item(Key=key, ReturnValues="ALL_OLD")["Attributes"] == expected


def test_queries_and_scans_are_paginated(db: Any) -> None:
    table, customer = create_orders(db, "orders", 60), Key("customer").eq("c2")

    def query(condition: Any, **parameters: Any) -> list[int]:
        items = read_all(table, "query", KeyConditionExpression=condition, Limit=2, **parameters)
        return [item["id"] for item in items]

    assert query(customer) == [2, 12, 22, 32, 42, 52]
    assert query(customer & Key("id").between(12, 32), ScanIndexForward=False) == [32, 22, 12]
    assert query(customer, FilterExpression=Attr("product").eq("p0")) == [12, 42]
    assert query(customer & Key("price").lt(-22), IndexName="by-price") == [52, 42, 32]
    wait_until(lambda: query(Key("product").eq("p1"), IndexName="by-product") == [*range(1, 60, 3)])
    segments = [scan(table, Segment=n, TotalSegments=3, Limit=7) for n in range(3)]
    assert sorted(item["id"] for items in segments for item in items) == [*range(60)]
    assert replay_stream(table) == scan(table)


def test_transaction_spans_tables(db: Any) -> None:
    stock, sales, client = create_table(db, "stock"), create_table(db, "sales"), db.meta.client
    take = {"Update": {"TableName": "stock", **increment("tea", -1)}}
    is_new = "attribute_not_exists(id)"
    record = {"Put": {"TableName": "sales", "Item": {"id": "1"}, "ConditionExpression": is_new}}
    for _ in range(2):
        client.transact_write_items(TransactItems=[take, record], ClientRequestToken="sale")
    with fails_with("IdempotentParameterMismatchException"):
        client.transact_write_items(TransactItems=[take], ClientRequestToken="sale")
    with fails_with("TransactionCanceledException") as raised:
        client.transact_write_items(TransactItems=[take, record])
    reasons = raised.value.response["CancellationReasons"]
    assert [reason["Code"] for reason in reasons] == ["None", "ConditionalCheckFailed"]
    assert (scan(stock), scan(sales)) == ([{"id": "tea", "n": -1}], [{"id": "1"}])


def test_partiql_reads_and_writes(db: Any) -> None:
    create_table(db, "statements")
    execute = db.meta.client.execute_statement
    execute(Statement="INSERT INTO statements VALUE {'id': ?, 'age': 1}", Parameters=["oak"])
    execute(Statement="UPDATE statements SET age = age + 2 WHERE id = 'oak'")
    assert execute(Statement="SELECT age FROM statements WHERE id = 'oak'")["Items"] == [{"age": 3}]


def test_ttl_deletes_only_expired_items(db: Any) -> None:
    table, now = create_table(db, "sessions", StreamSpecification=STREAM), int(time.time())
    kept = [{"id": "future", "ends": now + 86400}, {"id": "none"}, {"id": "text", "ends": str(now)}]
    for item in [*kept, {"id": "before", "ends": now - 60}]:
        table.put_item(Item=item)
    ttl = {"Enabled": True, "AttributeName": "ends"}
    db.meta.client.update_time_to_live(TableName=table.name, TimeToLiveSpecification=ttl)
    table.put_item(Item={"id": "after", "ends": now - 60})
    wait_until(lambda: scan(table) == kept)
    removals = [record for record in stream_records(table) if record["eventName"] == "REMOVE"]
    assert [record["userIdentity"]["Type"] for record in removals] == ["Service"] * 2
