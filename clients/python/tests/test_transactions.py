"""Transactions across partitions, ranges and TTLs."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from proxy import Fault, Proxy, lose_response

import treering
from treering import Client, ConditionFailedError, Transaction
from treering._core.retry import ConflictBackoff
from treering._proto import kv_pb2 as pb


def verdict(name: str) -> Fault:
    def fault(*_: Any) -> Iterator[bytes]:
        yield pb.TransactResponse(verdict=f"VERDICT_{name}").SerializeToString()

    return fault


def test_concurrent_moves_between_keyspaces_keep_the_total(shop: Client, key: bytes) -> None:
    shop.put(key, "5")
    move = Transaction(key).require("", at_least=1).increment("", -1)
    move.increment("", keyspace="ledger")
    read = Transaction(key).get("", keyspace="ledger").get("")

    def try_move(_: int) -> bool:
        state = shop.transact(read)
        assert state.counter(0) + state.counter(1) == 5
        try:
            return shop.transact(move).version > 0
        except ConditionFailedError:
            return False

    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(try_move, range(8))) == 5
    with pytest.raises(ConditionFailedError) as caught:
        shop.transact(read.require("", at_most=0).require("", at_most=4, keyspace="ledger"))
    assert (caught.value.index, caught.value.current[1].value) == (1, b"5")


def test_only_an_aborted_transaction_gets_a_new_id(
    proxied: Client, proxy: Proxy, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, faults = proxied.keyspace("shop"), proxy.faults["Transact"]
    both = Transaction(key).increment("").increment("", keyspace="ledger")
    faults += [verdict("CONFLICT"), verdict("UNAVAILABLE"), lose_response]
    assert shop.transact(both).counter(1) == 1
    ids = [it.options.operation for it in proxy.requests["Transact"]]
    assert len(set(ids[:3])) == 3 and ids[2] == ids[3]

    monkeypatch.setattr(ConflictBackoff, "next_delay", lambda _: None)
    faults.append(verdict("CONFLICT"))
    with pytest.raises(treering.ConflictError):
        shop.transact(both)


def test_session_covers_every_partition(proxied: Client, proxy: Proxy, key: bytes) -> None:
    shop, version = proxied.keyspace("shop").with_options(level="one"), 0
    write = Transaction(key).put("", "1").delete("", keyspace="ledger")
    for transaction in [write, Transaction(key).get("").get("", keyspace="ledger")]:
        session = shop.session()
        version = max(version, session.transact(transaction).version)
        for name in ["shop", "ledger"]:
            session.keyspace(name).get(key)
            assert proxy.requests["Get"][-1].options.min_version >= version > 0


def test_touch_changes_only_the_ttl(ledger: Client, key: bytes) -> None:
    assert not ledger.touch(key, 3600) and not ledger.get(key)
    ledger.put(key, "600")
    for ttl in [3600, None]:
        assert ledger.touch(key, ttl)
        (value,) = ledger.get(key).siblings
        assert value.value == b"600" and (value.expires_at is None) == (ttl is None)


def test_update_keeps_the_ttl_on_request(trees: Client, key: bytes) -> None:
    def update(client: Client, **options: Any) -> float | None:
        written = client.update(key, lambda old: (old or b"") + b"x", resolver=max, **options)
        (value,) = client.get(key).siblings
        assert value.value == written
        return value.expires_at

    for client in map(trees.keyspace, ["ledger", "latest", "trees"]):
        expiry = update(client, keep_ttl=True, ttl=3600)
        assert expiry and update(client, keep_ttl=True, ttl=9000) == expiry
        assert update(client) is None and update(client, keep_ttl=True, ttl=9000) is None
    trees.put(key, "long", ttl=9000)
    expiry = trees.get(key).siblings[0].expires_at
    trees.put(key, "short", ttl=3600, context=b"")
    assert update(trees, keep_ttl=True) == expiry


def test_errors_name_the_entry(shop: Client, key: bytes) -> None:
    def message(transaction: Transaction) -> str:
        with pytest.raises(treering.TreeringError) as caught:
            shop.transact(transaction)
        return str(caught.value)

    for failing in [
        Transaction(key).require("", exists=True),
        Transaction(key).put("", "oak").increment(""),
        Transaction(key).increment("", 2**63 - 1).increment(""),
    ]:
        assert message(failing).endswith(f"key {key!r} in keyspace 'shop'")
    across = Transaction(key).require("", version=0)
    across.require(b"\n\x1b\xff", exists=True, key="k" * 500, keyspace="ledger")
    assert message(across) == (
        f"the condition at index 1 does not hold for key b'{'k' * 64}'..., "
        r"sort key b'\n\x1b\xff' in keyspace 'ledger'"
    )
