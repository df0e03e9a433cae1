"""Three nodes, with lost responses, a crash and a split."""

import random
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from threading import Event

import pytest

from launcher import Cluster, Node, wait_until
from proxy import Forward, lose_responses, proxy
from tables import (
    STREAM,
    Item,
    attributes,
    connect,
    create_table,
    drop_default_keyspace,
    increment,
    index,
    replay_stream,
    scan,
    shards,
)

ACCOUNTS = [f"account{n}" for n in range(200)]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    with Cluster(tmp_path_factory.mktemp("cluster"), dynamodb=True) as cluster:
        drop_default_keyspace(cluster.add())
        cluster.add()
        cluster.add()
        for node in cluster.nodes:
            node.cli("status", "--wait")
        yield cluster.nodes


def test_retry_at_another_node_counts_once(nodes: list[Node]) -> None:
    table = create_table(connect(nodes[0].url), "retried", StreamSpecification=STREAM)
    both = [{"Update": {"TableName": table.name, **increment(key)}} for key in "ab"]
    with proxy(lose_responses(*nodes)) as url:
        lossy = connect(url).Table(table.name)
        responses = [
            lossy.update_item(**increment("a"), ReturnValues="UPDATED_NEW"),
            lossy.update_item(**increment("a"), ReturnValues="UPDATED_NEW"),
            lossy.put_item(Item={"id": "b"}, ConditionExpression="attribute_not_exists(id)"),
            lossy.meta.client.transact_write_items(TransactItems=both),
        ]
    assert all(response["ResponseMetadata"]["RetryAttempts"] for response in responses)
    assert [response["Attributes"] for response in responses[:2]] == [{"n": 1}, {"n": 2}]
    assert scan(table) == replay_stream(table) == [{"id": "a", "n": 3}, {"id": "b", "n": 1}]


class Writer:
    """Increments counters and transfers between accounts, and tracks the expected balances."""

    def __init__(self, url: str, seed: int) -> None:
        self.table = connect(url).Table("bank")
        self.random = random.Random(seed)
        self.balances: Counter[str] = Counter()
        self.round_count = 0

    def run(self, stop: Event) -> None:
        while not stop.is_set():
            counter = f"counter{self.random.randrange(3)}"
            self.table.update_item(**increment(counter))
            self.balances[counter] += 1
            source, target = self.random.sample(ACCOUNTS, 2)
            amounts = {source: -7, target: 7}
            updates = [
                {"Update": {"TableName": "bank", **increment(*it)}} for it in amounts.items()
            ]
            self.table.meta.client.transact_write_items(TransactItems=updates)
            self.balances.update(amounts)
            self.round_count += 1


def test_table_index_and_stream_agree_after_a_crash_and_a_split(nodes: list[Node]) -> None:
    victim, survivor = nodes[:2]
    table = create_table(connect(survivor.url), "bank", StreamSpecification=STREAM)
    with table.batch_writer() as batch:
        for account in ACCOUNTS:
            batch.put_item({"id": account, "n": 0})
    stop, failed_over = Event(), Event()

    def fail_over(request: bytes, forward: Forward) -> tuple[int, bytes] | None:
        try:
            return forward(survivor if failed_over.is_set() else victim, request)
        except (OSError, HTTPException):
            failed_over.set()
            return None

    with proxy(fail_over) as balancer, ThreadPoolExecutor(3) as pool:
        writers = [Writer(url, n) for n, url in enumerate([balancer, nodes[1].url, nodes[2].url])]
        runs = [pool.submit(writer.run, stop) for writer in writers]

        def wait_for_writes() -> None:
            """Waits until all writers have made progress, or raises the error of one."""
            goals = {writer: writer.round_count + 6 for writer in writers}
            wait_until(
                lambda: (
                    any(run.done() and run.result() for run in runs)
                    or all(writer.round_count >= goal for writer, goal in goals.items())
                )
            )

        try:
            wait_for_writes()
            connect(victim.url).Table("bank").update(
                AttributeDefinitions=attributes(n="N"),
                GlobalSecondaryIndexUpdates=[{"Create": index("by-balance", "n")}],
            )
            victim.kill()
            wait_for_writes()
            survivor.cli("keyspace", "set-tablets", "dynamodb", "32")
            wait_for_writes()
            victim.start()
            wait_until(lambda: len(shards(table)) == 16 + 32)
            wait_for_writes()
        finally:
            stop.set()
        for run in runs:
            run.result()
    assert failed_over.is_set()

    balances = Counter(dict.fromkeys(ACCOUNTS, 0))
    for writer in writers:
        balances.update(writer.balances)
    for node in nodes:
        check_bank(node, [{"id": key, "n": n} for key, n in sorted(balances.items())])


def check_bank(node: Node, expected: list[Item]) -> None:
    db = connect(node.url)
    table = db.Table("bank")
    assert scan(table) == expected
    assert replay_stream(table) == expected
    wait_until(lambda: db.Table("bank").global_secondary_indexes[0]["IndexStatus"] == "ACTIVE")
    wait_until(lambda: scan(table, IndexName="by-balance") == expected)
