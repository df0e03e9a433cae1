"""Reads, writes, siblings and batches."""

import time
from datetime import timedelta

import pytest
from launcher import wait_until

import treering
from treering import Client, Delete, Level, Put


def union(siblings: list[bytes]) -> bytes:
    return b",".join(sorted({item for sibling in siblings for item in sibling.split(b",")}))


def test_put_get_and_delete(trees: Client, key: bytes) -> None:
    missing = trees.get(key)
    assert not missing and missing.value is None and missing.text is None
    receipt = trees.put(key, "600 år")
    assert receipt.replicas >= 2 and receipt.synced >= 2
    entry = trees.get(key.decode())
    assert entry and (entry.key, entry.value, entry.text) == (key, "600 år".encode(), "600 år")
    assert abs(entry.siblings[0].written_at - time.time()) < 3600
    assert entry.siblings[0].expires_at is None
    trees.delete(key)
    assert not trees.get(key)


@pytest.mark.parametrize("value", [b"", b"\0\xff", bytearray(b"a"), memoryview(b"ab")])
def test_binary_and_empty_values_round_trip(trees: Client, key: bytes, value: bytes) -> None:
    trees.put(key + b"\xff", value, sort=value)
    trees.write(key, [Put(value, value)])
    for entry in trees.get_many([(key + b"\xff", value), (key, value)]):
        assert entry and entry.value == bytes(value)


def test_value_above_the_default_grpc_limit_round_trips(trees: Client, key: bytes) -> None:
    single, value = trees.keyspace("single"), bytes(range(256)) * (20 << 10)
    single.put(key, value)
    assert single.get(key).value == value
    single.delete(key)


def test_value_expires(trees: Client, key: bytes) -> None:
    trees.put(key, "kept", ttl=timedelta(hours=1))
    (value,) = trees.get(key).siblings
    assert value.expires_at == pytest.approx(value.written_at + 3600, abs=300)
    trees.put(key, "gone", ttl=0.0001)
    wait_until(lambda: not trees.get(key))


def test_levels_and_durability_reach_the_replicas(trees: Client, key: bytes) -> None:
    for level in [Level.ALL, "ALL", 3]:
        assert trees.put(key, "1", level=level).replicas == 3
    assert trees.with_options(level="all", synced=False).put(key, "2").synced == 0
    assert trees.get(key, level=Level.ONE).value == b"2"
    trees.put(key, "3", level=Level.LINEARIZABLE)
    assert trees.get(key, level=Level.LINEARIZABLE).value == b"3"
    with pytest.raises(treering.InvalidRequestError, match=r"(?i)sloppy"):
        trees.with_options(sloppy=True).get(key, level=Level.LINEARIZABLE)


def test_concurrent_writes_become_siblings_and_are_resolved(trees: Client, key: bytes) -> None:
    context = trees.put(key, "tea").context
    trees.put(key, "milk,tea", context=context)
    trees.put(key, "jam,tea", context=context)
    entry = trees.get(key)
    assert [it.value for it in entry.siblings] == [b"jam,tea", b"milk,tea"]
    assert entry.value == b"jam,tea"

    merging = trees.with_options(resolver=union)
    reads = [trees.get(key, resolver=union), *merging.get_many([key]), *merging.scan(key)]
    assert [entry.value for entry in reads] == [b"jam,milk,tea"] * 3
    with pytest.raises(treering.UnresolvedSiblingsError):
        trees.update(key, lambda value: value)
    assert merging.update(key, lambda value: value + b",yam") == b"jam,milk,tea,yam"
    assert [it.value for it in trees.get(key).siblings] == [b"jam,milk,tea,yam"]


def test_context_selects_the_values_to_replace(trees: Client, key: bytes) -> None:
    first = trees.put(key, "first")
    trees.put(key, "second", context=b"")
    assert len(trees.get(key).siblings) == 2
    trees.delete(key, context=first.context)
    assert [it.value for it in trees.get(key).siblings] == [b"second"]


@pytest.mark.parametrize("keyspace", ["trees", "ledger", "latest", "cache"])
def test_update_creates_changes_and_deletes(trees: Client, key: bytes, keyspace: str) -> None:
    client = trees.keyspace(keyspace)
    for expected in [b"+", b"++"]:
        assert client.update(key, lambda value: (value or b"") + b"+", sort="s") == expected
        assert client.get(key, sort="s").value == expected
    assert client.update(key, lambda _: None, sort="s") is None
    assert not client.get(key, sort="s")


def test_write_changes_several_entries_of_a_partition(trees: Client, key: bytes) -> None:
    receipt = trees.write(key, [Put("a", "1"), Put("b", "2", ttl=3600)])
    trees.write(key, [Delete("a", context=receipt.contexts[0]), Put("c", "3")])
    found = [(it.sort, it.value, bool(it.siblings[0].expires_at)) for it in trees.scan(key)]
    assert found == [(b"b", b"2", True), (b"c", b"3", False)]


@pytest.mark.parametrize("keyspace", ["single", "ledger"])
def test_batches_exceed_the_limit_of_a_request(trees: Client, key: bytes, keyspace: str) -> None:
    client = trees.keyspace(keyspace)
    items = {b"%s %d" % (key, number): b"%d" % number for number in range(1100)}
    assert len(client.put_many(items)) == len(items)
    entries = client.get_many([*items, key])
    assert [(it.key, it.value) for it in entries] == [*items.items(), (key, None)]
    client.delete_many(items)
    assert not any(client.get_many(items))
    assert client.get_many([]) == client.put_many({}) == []


def test_batch_reports_the_outcome_of_each_write(trees: Client, key: bytes) -> None:
    writes = [(key, [Put("a", "1")]), (b"k" * 40_000, [Put("", "2")]), (key, [Put("b", "3")])]
    with pytest.raises(treering.BatchError, match="1 of 3 writes failed") as caught:
        trees.write_batch(writes)
    kinds = [type(result) for result in caught.value.results]
    assert kinds == [treering.Receipt, treering.InvalidRequestError, treering.Receipt]
    assert [entry.value for entry in trees.scan(key)] == [b"1", b"3"]


def test_put_many_has_a_result_for_each_pair(trees: Client, key: bytes) -> None:
    assert len(trees.put_many([(key, "1"), (key, "2")])) == 2
    with pytest.raises(treering.BatchError, match="1 of 4") as caught:
        trees.put_many([(key, "3"), (key, "4"), ("k" * 40_000, ""), ((key, "other"), "")])
    has_failed = [isinstance(it, treering.TreeringError) for it in caught.value.results]
    assert has_failed == [False, False, True, False]
    assert trees.get(key).text == "4"
