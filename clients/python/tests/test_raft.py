"""Conditional writes, counters, transactions, watches and sessions."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
from proxy import Proxy

import treering
from treering import Change, Client, ConditionFailedError, Level, Put, Transaction


def test_conditional_writes(ledger: Client, key: bytes) -> None:
    first = ledger.put_if(key, "a", exists=False)
    assert ledger.get(key).version == first
    for condition in [{"exists": False}, {"version": 0}, {"version": first + 1}, {"equals": ""}]:
        with pytest.raises(ConditionFailedError) as caught:
            ledger.put_if(key, "lost", **condition)
        error = pickle.loads(pickle.dumps(caught.value))
        assert (error.current[0].value, error.current[0].version) == (b"a", first)
        assert error.tablet_version >= first
    second = ledger.put_if(key, "b", version=first)
    assert first < second < ledger.put_if(key, "c", equals="b") < ledger.delete_if(key, exists=True)
    with pytest.raises(ConditionFailedError) as caught:
        ledger.delete_if(key, exists=True)
    assert caught.value.current == (None,)


def test_counters(ledger: Client, key: bytes) -> None:
    assert [ledger.increment(key, ttl=3600), ledger.increment(key, -5)] == [1, -4]
    assert ledger.get(key).siblings[0].expires_at is not None
    with pytest.raises(treering.CounterOverflowError):
        ledger.increment(key, -(2**63))
    ledger.put(key, "many")
    with pytest.raises(treering.NotACounterError):
        ledger.increment(key)


def test_transaction_is_atomic(ledger: Client, key: bytes) -> None:
    ledger.write(key, [Put("checking", "100"), Put("name", "Ada")])
    transfer = Transaction(key).require("name", exists=True).require("checking", equals="100")
    transfer.increment("checking", -30).increment("savings", 30).get("name").get("none")
    committed = ledger.transact(transfer.put("note", "").delete("name"))
    assert [committed.counter(0), committed.counter(1), committed.value(2)] == [70, 30, b"Ada"]
    assert committed.results[3:] == (None, None, None)
    with pytest.raises(ConditionFailedError) as failed:
        ledger.transact(transfer)
    assert failed.value.index == 0
    with pytest.raises(treering.NotACounterError) as caught:
        ledger.transact(Transaction(key).increment("savings").increment("note"))
    assert caught.value.step == 1
    state = {entry.sort: entry.value for entry in ledger.scan(key)}
    assert state == {b"checking": b"70", b"note": b"", b"savings": b"30"}


def test_update_is_atomic_across_threads(ledger: Client, key: bytes) -> None:
    def add_one(_: int) -> bytes | None:
        return ledger.update(key, lambda value: str(int(value or 0) + 1))

    with ThreadPoolExecutor(8) as threads:
        assert sorted(map(int, threads.map(add_one, range(24)))) == list(range(1, 25))


def test_other_engines_reject_raft_operations(trees: Client, key: bytes) -> None:
    for operation in [trees.increment, trees.watch]:
        with pytest.raises(treering.InvalidRequestError, match="raft"):
            operation(key)


def test_watch_delivers_the_selected_changes(ledger: Client, key: bytes) -> None:
    ledger.put(key, "before")
    with (
        ledger.watch(key) as partition,
        ledger.watch(key, sort="") as entry,
        ledger.watch(key, prefix="b") as prefixed,
    ):
        assert partition.poll(0.01) == []
        written = ledger.write(key, [Put("a", "1"), Put("b", "")]).version
        deleted = ledger.delete(key).version
        a, b = Change(key, b"a", b"1", written), Change(key, b"b", b"", written)
        assert partition.poll() == [a, b]
        assert next(partition) == next(entry) == Change(key, b"", None, deleted)
        assert next(prefixed) == b


def test_watch_version_never_skips_part_of_a_transaction(ledger: Client, key: bytes) -> None:
    start = ledger.get(key).tablet_version
    ledger.write(key, [Put("a", "1"), Put("b", "2")])
    with ledger.watch(key, after=start) as watch:
        assert next(watch).sort == b"a"
        within = watch.version
        assert next(watch).sort == b"b"
    ledger.put(key, "3", sort="c")
    with ledger.watch(key, after=within) as again, ledger.watch(key, after=watch.version) as rest:
        assert (next(again).sort, next(rest).sort) == (b"a", b"c")


def test_closing_ends_a_blocked_watch(trees: Client, ledger: Client, key: bytes) -> None:
    watch, other = ledger.watch(key), ledger.watch(key)
    with ThreadPoolExecutor() as threads:
        changes, other_changes = threads.submit(list, watch), threads.submit(list, other)
        ledger.get(key)
        watch.close()
        assert changes.result() == []
        trees.close()
        assert isinstance(other_changes.exception(), treering.ClientClosedError)


def test_session_sends_its_token(proxied: Client, proxy: Proxy, key: bytes) -> None:
    plain = proxied.keyspace("ledger").with_options(level=Level.ONE)
    session = plain.session()
    version = session.put(key, "mine").version
    reads = [session.get(key), *session.get_many([key]), *session.scan(key)]
    assert [entry.value for entry in reads] == [b"mine"] * 3
    assert session.transact(Transaction(key).get("")).value(0) == b"mine"
    tokens = [proxy.requests[method][-1].options.min_version for method in ["Get", "Scan"]]
    tokens.append(proxy.requests["MultiGet"][-1].keys[0].min_version)
    tokens.append(proxy.requests["Transact"][-1].min_version)
    assert min(tokens) >= version > 0

    other = plain.session()
    other.observe(key, version)
    for client, token in [(other, version), (plain, 0)]:
        client.get(key)
        assert proxy.requests["Get"][-1].options.min_version == token
