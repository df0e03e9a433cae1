"""Scans and range deletes."""

from typing import Any

import pytest

import treering
from treering import Client, Put


def fill(client: Client, key: bytes, count: int) -> list[bytes]:
    sorts = [b"%04d" % number for number in range(count)]
    for start in range(0, count, 1000):
        client.write(key, [Put(sort, sort) for sort in sorts[start : start + 1000]])
    return sorts


@pytest.mark.parametrize("keyspace", ["trees", "ledger", "cache"])
def test_scan_options_select_entries(trees: Client, key: bytes, keyspace: str) -> None:
    client = trees.keyspace(keyspace)
    sorts = fill(client, key, 30)

    def scan(**options: Any) -> list[bytes]:
        return [entry.sort for entry in client.scan(key, page_size=7, **options)]

    assert scan() == sorts
    assert scan(prefix="001") == sorts[10:20]
    assert scan(start="0005", end="0025", reverse=True) == sorts[24:4:-1]
    assert scan(limit=15) == sorts[:15]
    assert scan(limit=0) == scan(prefix="x") == []
    entries = list(client.scan(key, keys_only=True))
    assert len(entries) == 30 and all(entry and entry.value is None for entry in entries)


def test_cursor_continues_a_scan(trees: Client, key: bytes) -> None:
    sorts, found, cursor = fill(trees, key, 25), [], None
    for is_complete in [False, False, True]:
        scan = trees.scan(key, limit=10, cursor=cursor)
        found += [entry.sort for entry in scan]
        assert scan.is_complete == is_complete
        cursor = scan.cursor
    assert found == sorts

    pages = list(trees.scan(key, page_size=10).pages())
    assert [len(page.entries) for page in pages] == [10, 10, 5]
    assert next(trees.scan(key, cursor=pages[0].cursor)).sort == sorts[10]
    with pytest.raises(treering.InvalidRequestError, match="cursor"):
        next(trees.scan(key, cursor=pages[0].cursor, reverse=True))


def test_cursor_within_a_page_omits_nothing(trees: Client, key: bytes) -> None:
    sorts, scan = fill(trees, key, 25), trees.scan(key, page_size=10)
    assert [next(scan).sort for _ in range(13)] == sorts[:13]
    assert [entry.sort for entry in trees.scan(key, cursor=scan.cursor)] == sorts[10:]


def test_segments_divide_a_keyspace(trees: Client, key: bytes) -> None:
    regional = trees.keyspace("regional")
    keys = {key + b"%d" % number for number in range(50)}
    regional.put_many(dict.fromkeys(keys, ""))
    everything = [entry.key for entry in regional.scan(page_size=20)]
    segments = [[entry.key for entry in regional.scan(segment=(index, 3))] for index in range(3)]
    assert keys <= set(everything) and all(segments)
    assert [key for segment in segments for key in segment] == everything


def test_pages_of_large_values_are_bounded(trees: Client, key: bytes) -> None:
    single = trees.keyspace("single")
    single.put_many({(key, b"%02d" % number): bytes(1 << 20) for number in range(12)})
    sizes = [len(page.entries) for page in single.scan(key).pages()]
    assert sum(sizes) == 12 and max(sizes) <= 9
    single.delete_range(key)


@pytest.mark.parametrize("keyspace", ["trees", "ledger"])
def test_delete_range_counts_entries(trees: Client, key: bytes, keyspace: str) -> None:
    client = trees.keyspace(keyspace)
    sorts = fill(client, key, 1100)
    assert client.delete_range(key, prefix="000") == 10
    assert client.delete_range(key, start="0020", end="1095") == 1075
    assert [entry.sort for entry in client.scan(key)] == sorts[10:20] + sorts[1095:]
    assert [client.delete_range(key), client.delete_range(key)] == [15, 0]
