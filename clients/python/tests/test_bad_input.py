"""Mistakes get an error that names the cause."""

from collections.abc import Callable
from typing import Any

import pytest

import treering
from treering import AsyncClient, Client, InvalidRequestError, Put, Transaction

CALLS: list[tuple[Callable[[Any], object], type[Exception], str]] = [
    (lambda it: it.get(""), InvalidRequestError, "key must not be empty"),
    (lambda it: it.get(7), TypeError, "key must be str or bytes, not int"),
    (lambda it: it.get("k" * 40_000), InvalidRequestError, "32768"),
    (lambda it: it.get("k", level="most"), InvalidRequestError, "the levels are"),
    (lambda it: it.get("k", level=256), InvalidRequestError, "from 1 to 255"),
    (lambda it: it.get("k", level="any"), InvalidRequestError, "(?i)any"),
    (lambda it: it.get("k", timeout=0), InvalidRequestError, "timeout must be a positive"),
    (lambda it: it.get("k", timeout="1"), TypeError, "timeout must be seconds"),
    (lambda it: it.get("k", resolver="max"), TypeError, "resolver must be callable"),
    (lambda it: it.put("k", None), TypeError, "value must be str or bytes, not NoneType"),
    (lambda it: it.put("k", 600), TypeError, "value must be str or bytes, not int"),
    (lambda it: it.put("k", bytes(65 << 20)), InvalidRequestError, "split it"),
    (lambda it: it.put("k", "", ttl=0), InvalidRequestError, "ttl must be a positive"),
    (lambda it: it.put("k", "", ttl=float("nan")), InvalidRequestError, "ttl must be a positive"),
    (lambda it: it.put("k", "", context=it.get("k")), TypeError, r"\.context, not Entry"),
    (lambda it: it.put("k", "", context=b"\xff"), InvalidRequestError, "causal context"),
    (lambda it: it.write("k", [("a", "b")]), TypeError, "a Put or a Delete"),
    (lambda it: it.write("k", [Put(str(n), "") for n in range(1025)]), InvalidRequestError, "1024"),
    (lambda it: it.get_many("oak"), TypeError, "keys must be a collection"),
    (lambda it: it.get_many([("a", "b", "c")]), TypeError, r"\(key, sort\)"),
    (lambda it: it.get_many(["k", "k" * 40_000]), InvalidRequestError, "32768"),
    (lambda it: it.put("\udc80", ""), InvalidRequestError, "key cannot be encoded"),
    (lambda it: it.put_many(["kv"]), TypeError, r"\(key, value\), not str"),
    (lambda it: it.write_batch({"oak": []}), TypeError, r"\(key, mutations\), not str"),
    (lambda it: it.scan(segment=(0, 1, 2)), TypeError, r"\(index, count\), but has 3"),
    (lambda it: it.scan(""), InvalidRequestError, "key must not be empty"),
    (lambda it: it.scan(prefix="a"), InvalidRequestError, "require a key"),
    (lambda it: it.scan(limit=-1), InvalidRequestError, "limit must be from 0"),
    (lambda it: it.scan(segment=(4, 4)), InvalidRequestError, "index must be from 0 to 3"),
    (lambda it: next(it.scan(cursor=b"junk")), InvalidRequestError, "cursor"),
    (lambda it: it.delete_range("k", end=""), InvalidRequestError, "end must not be empty"),
    (lambda it: it.delete_range("k", prefix=""), InvalidRequestError, "prefix must not be empty"),
    (lambda it: it.delete_range("k", start=b""), InvalidRequestError, "start must not be empty"),
    (lambda it: it.put_if("k", ""), InvalidRequestError, "exactly one"),
    (lambda it: it.delete_if("k", exists=True, version=1), InvalidRequestError, "exactly one"),
    (lambda it: it.put_if("k", "", exists="no"), TypeError, "exists must be a bool"),
    (lambda it: it.increment("k", 1.5), TypeError, "delta must be an int"),
    (lambda it: it.increment("k", 2**63), InvalidRequestError, "delta must be from"),
    (lambda it: it.transact([Transaction("k")]), TypeError, "expected a Transaction"),
    (lambda it: it.watch("k", sort="a", prefix="a"), InvalidRequestError, "not both"),
    (lambda _: Transaction("k").require("", at_least=2, at_most=1), InvalidRequestError, "exceeds"),
    (lambda _: Transaction("k").require("", at_least=1, version=1), InvalidRequestError, "one of"),
    (lambda _: Transaction("k").get("", key=""), InvalidRequestError, "key must not be empty"),
    (lambda it: it.touch("k", 0), InvalidRequestError, "ttl must be a positive"),
    (lambda it: it.changes(start="end"), InvalidRequestError, "start must be"),
    (lambda it: it.changes(cursor=b""), InvalidRequestError, "cursor must not be empty"),
    (lambda it: it.changes(until=-1), InvalidRequestError, "until must be"),
    (lambda it: it.changes(), InvalidRequestError, "raft"),
    (lambda it: it.keyspace("shop").changes(cursor=b"junk"), InvalidRequestError, "cursor"),
    (lambda it: it.lock("k", ttl=366 * 86400), InvalidRequestError, "ttl must be from"),
    (lambda it: it.lock("k", ttl=0.01), InvalidRequestError, "ttl must be from"),
    (lambda it: it.lock("k").acquire(), InvalidRequestError, "raft"),
    (lambda it: it.lock("k").token, RuntimeError, "not been acquired"),
    (lambda it: it.json().put("k", float("nan")), InvalidRequestError, "encoded as JSON"),
    (lambda it: it.json().put("k", {1}), TypeError, "not JSON serializable"),
    (lambda it: it.observe("k", 1), InvalidRequestError, "session"),
    (lambda it: it.keyspace("forest").get("k"), treering.KeyspaceNotFoundError, "forest"),
]


def test_bad_calls_fail_and_leave_the_client_usable(trees: Client) -> None:
    for call, error, message in CALLS:
        with pytest.raises(error, match=message):
            call(trees)
    assert not trees.get("k")


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_bad_configuration_fails_in_the_constructor(kind: Callable[..., object]) -> None:
    for nodes in ["", "http://db1:4200", "db1:0", "db1:65536", "db1:port", "::1", "a b:1", []]:
        with pytest.raises(InvalidRequestError, match="HOST:PORT"):
            kind(nodes)
    with pytest.raises(TypeError, match="db1:4200"):
        kind([("db1", 4200)])
    with pytest.raises(InvalidRequestError, match="token") as caught:
        kind(token="sec\nret")
    assert "sec" not in str(caught.value)
    shown = repr(kind("db1,[::1]:7", token="secret"))
    assert shown.endswith("Client(['db1:4200', '[::1]:7'], keyspace='default')")


def test_only_the_original_handle_closes_the_client(trees: Client) -> None:
    with trees.session() as session:
        session.ping()
    trees.ping()
    trees.close()
    for client in [trees, session]:
        with pytest.raises(treering.ClientClosedError):
            client.put("k", "")
