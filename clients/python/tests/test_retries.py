"""The retry rules, with faults at exact points between a client and a real node."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from launcher import Node, wait_until
from nodes import DEAD_SERVER
from proxy import (
    Forward,
    Proxy,
    break_after_first,
    hang,
    hang_after_first,
    lose_response,
    reject,
    unimplemented,
)

import treering
from treering import Client, Level, Put
from treering._proto import kv_pb2 as pb


def test_lost_response_is_retried_and_applied_once(
    proxied: Client, proxy: Proxy, key: bytes
) -> None:
    ledger = proxied.keyspace("ledger")
    proxy.faults["Transact"] += [reject("OVERLOADED", 1), lose_response, reject("DRAINING", 1)]
    assert ledger.increment(key) == 1
    attempts = [request.options for request in proxy.requests["Transact"]]
    assert len({it.operation for it in attempts}) == 1
    assert [it.age_ms > 0 for it in attempts[:4]] == [False, False, True, True]
    assert ledger.increment(key) == 2

    # With an empty context, each application would add a sibling.
    proxy.faults["Put"].append(lose_response)
    proxied.put(key, "once", context=b"")
    assert len(proxied.get(key).siblings) == 1 and not proxy.faults["Put"]


def test_batch_retries_only_undecided_writes(proxied: Client, proxy: Proxy, key: bytes) -> None:
    def partly_unknown(forward: Forward, _: Any) -> Iterator[bytes]:
        response = pb.BatchWriteResponse.FromString(next(forward()))
        response.outcomes[1].error.CopyFrom(pb.Error(reason="ERROR_REASON_UNKNOWN_OUTCOME"))
        response.outcomes[1].error.retry_after_ms = 1
        yield response.SerializeToString()

    proxy.faults["BatchWrite"] += [partly_unknown, lose_response]
    proxied.write_batch([(key, [Put(sort, "", context=b"")]) for sort in "abc"])
    first, *_, last = proxy.requests["BatchWrite"]
    ids = [write.options.operation for write in first.writes]
    retried = {write.options.operation: write.options.age_ms for write in last.writes}
    assert len(set(ids)) == 3 and retried[ids[1]] > 0 and not proxy.faults["BatchWrite"]
    assert [len(entry.siblings) for entry in proxied.scan(key)] == [1, 1, 1]


def test_write_to_a_local_keyspace_is_not_repeated(
    proxied: Client, proxy: Proxy, key: bytes
) -> None:
    cache = proxied.keyspace("cache")
    proxy.faults["Put"] += [reject("OVERLOADED", 1), lose_response]
    with pytest.raises(treering.UnknownOutcomeError):
        cache.put(key, "once")
    proxy.faults["BatchWrite"] += [reject("OVERLOADED", 1), lose_response]
    with pytest.raises(treering.BatchError) as caught:
        cache.put_many({key: "once"})
    assert isinstance(caught.value.results[0], treering.UnknownOutcomeError)
    assert len(proxy.requests["Put"]) == len(proxy.requests["BatchWrite"]) == 2


@pytest.mark.waits
def test_local_keyspace_stays_on_its_first_reachable_contact_point(
    cluster: list[Node], connect: Callable[..., Client], proxy: Proxy, key: bytes
) -> None:
    other = connect(cluster[1].address, keyspace="cache")
    other.put(key, "other")
    cache = connect([DEAD_SERVER.address, proxy.address, cluster[1].address], keyspace="cache")
    for method in ["Put", "Get", "BatchWrite", "Scan", "DeleteRange"]:
        proxy.faults[method] += [reject("OVERLOADED", 1)] * 2
    cache.put(key, "1")
    assert cache.get(key).text == "1"
    cache.put_many({key: "2"})
    assert [entry.text for entry in cache.scan(key)] == ["2"]
    assert other.get(key).text == "other"

    proxy.faults["Get"].append(hang)
    assert cache.get(key).text == "2"
    assert not proxy.faults["Get"]

    # A retry delay does not divert later operations either.
    proxy.faults["Put"].append(reject("OVERLOADED", 10**6))
    with pytest.raises(treering.OverloadedError):
        cache.put(key, "3")
    assert cache.get(key).text == "2"

    proxy.faults["DeleteRange"].append(lose_response)
    cache.delete_range(key)
    assert not cache.get(key) and other.get(key).text == "other"
    assert not any(proxy.faults.values())


def test_batch_stops_during_an_outage(proxied: Client, proxy: Proxy, key: bytes) -> None:
    proxy.faults["BatchWrite"] += [lose_response, reject("UNAVAILABLE", 10**6)]
    with pytest.raises(treering.BatchError) as caught:
        proxied.put_many({(key, str(number)): "" for number in range(600)})
    kinds = [type(result) for result in caught.value.results]
    assert kinds == [treering.UnknownOutcomeError] * 512 + [treering.UnavailableError] * 88
    assert len(proxy.requests["BatchWrite"]) == 2


@pytest.mark.parametrize(
    ("reason", "retry_ms", "error"),
    [
        ("OVERLOADED", 10**6, treering.OverloadedError),
        ("NO_SPACE", 10**6, treering.NoSpaceError),
        ("TIMED_OUT", 10**6, treering.TimedOutError),
        ("UNAVAILABLE", 10**6, treering.UnavailableError),
        ("TOO_MANY_SIBLINGS", 0, treering.TooManySiblingsError),
        ("FORGOTTEN", 0, treering.UnknownOutcomeError),
        ("FROM_A_LATER_VERSION", 0, treering.UnknownOutcomeError),
    ],
)
def test_rejection_is_definite_only_without_an_earlier_unknown_outcome(
    proxied: Client, proxy: Proxy, key: bytes, reason: str, retry_ms: int, error: type[Exception]
) -> None:
    proxy.faults["Put"] += [reject(reason, retry_ms), lose_response, reject(reason, retry_ms)]
    for expected in [error, treering.UnknownOutcomeError]:
        with pytest.raises(expected, match=reason):
            proxied.put(key, "value")


def test_failure_to_connect_is_not_an_unknown_outcome(
    proxied: Client, proxy: Proxy, key: bytes
) -> None:
    # The lost response makes the client replace its connection, which the put has to check.
    proxy.faults["Get"] += [lose_response, reject("INVALID")]
    with pytest.raises(treering.InvalidRequestError):
        proxied.get(key)
    proxy.faults["Check"].append(lose_response)
    # A marked retry at this level would never be applied.
    proxied.put(key, "value", level=Level.LINEARIZABLE)
    assert proxy.requests["Put"][0].options.age_ms == 0 and not proxy.faults["Check"]


def test_unreachable_cluster_is_a_connection_error(connect: Callable[..., Client]) -> None:
    address = DEAD_SERVER.address
    with pytest.raises(treering.UnavailableError) as caught:
        connect(address, timeout=0.3).put("oak", "600")
    assert isinstance(caught.value, (ConnectionError, TimeoutError))


@pytest.mark.waits
def test_timeout_ends_a_call_that_hangs(proxied: Client, proxy: Proxy, key: bytes) -> None:
    proxied.put(key, "connected")
    for method in ["Get", "Put", "Scan"]:
        proxy.faults[method] += [hang] * 10
    with pytest.raises(treering.UnknownOutcomeError):
        proxied.put(key, "value", timeout=0.2)
    for read in [proxied.get, lambda key, timeout: next(proxied.scan(key, timeout=timeout))]:
        with pytest.raises(TimeoutError):
            read(key, timeout=0.1)


def test_write_follows_the_timestamps_received(proxied: Client, proxy: Proxy, key: bytes) -> None:
    proxied.put(key, "1")
    proxied.put(key, "2")
    proxied.put_many({key: "3"})
    first, *_, second = proxy.requests["Put"]
    third = proxy.requests["BatchWrite"][0].writes[0]
    assert first.options.after < second.options.after < third.options.after


def test_broken_streams_resume(proxied: Client, proxy: Proxy, key: bytes) -> None:
    sorts = [b"%04d" % number for number in range(1500)]
    proxied.write_batch((key, [Put(it, bytes(1000)) for it in sorts[n::2]]) for n in range(2))
    proxy.faults["Scan"] += [break_after_first, lose_response]
    assert [entry.sort for entry in proxied.scan(key, page_size=2000)] == sorts
    assert not proxy.faults["Scan"]
    proxy.faults["DeleteRange"] += [break_after_first, reject("UNAVAILABLE", 10**6)]
    with pytest.raises(treering.UnknownOutcomeError):
        proxied.delete_range(key)
    assert proxy.requests["DeleteRange"][-1].cursor


@pytest.mark.waits
def test_watch_leaves_a_silent_node(proxied: Client, proxy: Proxy, key: bytes) -> None:
    ledger = proxied.keyspace("ledger")
    version = ledger.put(key, "before").version
    watch, changes = None, []
    proxy.faults["Watch"].append(hang_after_first)
    # The short timeout can also expire on a loaded machine, and the watch must then continue.
    while not changes:
        try:
            if watch is None:
                watch = ledger.watch(key, after=version, timeout=0.5)
                ledger.put(key, "after")
            changes = watch.poll(0.05)
        except treering.UnavailableError:
            continue
    assert [change.value for change in changes] == [b"after"]
    assert len(proxy.requests["Watch"]) > 1


@pytest.mark.waits
def test_polling_without_waiting_leaves_a_silent_node(
    proxied: Client, proxy: Proxy, key: bytes
) -> None:
    ledger = proxied.keyspace("ledger")
    version = ledger.get(key).tablet_version

    def fall_silent(forward: Forward, context: Any) -> Iterator[bytes]:
        yield pb.WatchResponse(version=version).SerializeToString()
        yield from hang(forward, context)

    proxy.faults["Watch"].append(fall_silent)
    with ledger.watch(key, timeout=3) as watch:
        ledger.put(key, "after")
        # Far less than the 4 s of silence would pass within these calls.
        for _ in range(200):
            if changes := watch.poll(0):
                break
            time.sleep(0.1)
    assert [change.value for change in changes] == [b"after"]


def test_polling_without_waiting_drains_progress_reports(
    proxied: Client, proxy: Proxy, key: bytes
) -> None:
    def backlog(forward: Forward, context: Any) -> Iterator[bytes]:
        yield from [pb.WatchResponse(version=1).SerializeToString()] * 300
        yield pb.WatchResponse(version=2, changes=[{"version": 2}]).SerializeToString()
        yield from hang(forward, context)

    proxy.faults["Watch"].append(backlog)
    with proxied.keyspace("ledger").watch(key) as watch:
        poll_count = 1
        while not watch.poll(0):
            poll_count += 1
            time.sleep(0.05)
    assert poll_count < 50


def test_closing_ends_a_watch_that_is_reconnecting(
    proxied: Client, proxy: Proxy, key: bytes
) -> None:
    proxy.faults["Watch"] += [break_after_first, *[reject("UNAVAILABLE", 10)] * 200]
    # Ends the retries if closing does not.
    proxy.faults["Watch"].append(reject("NOT_ALLOWED"))
    watch = proxied.keyspace("ledger").watch(key)
    with ThreadPoolExecutor() as threads:
        changes = threads.submit(list, watch)
        wait_until(lambda: len(proxy.requests["Watch"]) > 2)
        watch.close()
        assert changes.result() == []
    assert proxy.faults["Watch"]


def test_watch_reports_a_gap(proxied: Client, proxy: Proxy, key: bytes) -> None:
    gap = reject("WATCH_GAP", oldest_version="77")

    def gap_after_first(forward: Forward, context: Any) -> Iterator[bytes]:
        yield next(forward())
        yield from gap(forward, context)

    for faults in [[break_after_first, gap], [gap_after_first]]:
        proxy.faults["Watch"] += faults
        with pytest.raises(treering.WatchGapError) as caught:
            next(proxied.keyspace("ledger").watch(key))
        assert caught.value.oldest_version == 77


def test_missing_method_is_reported_at_once(proxied: Client, proxy: Proxy, key: bytes) -> None:
    proxy.faults["Transact"].append(unimplemented)
    with pytest.raises(treering.UnsupportedError, match="upgrade"):
        proxied.keyspace("ledger").increment(key)
