"""Watches on a `Watches` stream. test_retries.py covers the fallback to `Watch`."""

import gc
from collections.abc import Iterator
from typing import Any

import pytest
from launcher import wait_until
from proxy import Fault, Forward, Proxy, hang

import treering
from treering import Client
from treering._core import multiplexer
from treering._proto import kv_pb2 as pb


@pytest.fixture
def shared(proxied: Client, proxy: Proxy) -> Client:
    proxy.has_watches = True
    return proxied.keyspace("ledger")


def cancelled_ids(proxy: Proxy) -> set[int]:
    return {it.id for it in proxy.requests["Watches"] if not it.HasField("watch")}


def replace_a_change(**replacement: Any) -> Fault:
    def fault(forward: Forward, _: Any) -> Iterator[bytes]:
        for response in map(pb.WatchesResponse.FromString, forward()):
            for event in response.events:
                if event.changed.changes and replacement:
                    event.CopyFrom(pb.WatchesResponse.Event(id=event.id, **replacement))
                    replacement.clear()
            yield response.SerializeToString()

    return fault


def test_watches_share_a_call_and_end_separately(shared: Client, proxy: Proxy, key: bytes) -> None:
    watches = [shared.watch(key) for _ in range(20)]
    watches.pop().close()
    watches.pop()
    shared.ping()
    gc.collect()
    version = shared.put(key, "1").version
    assert {next(watch).version for watch in watches} == {version}
    wait_until(lambda: len(cancelled_ids(proxy)) >= 2)
    # A late response on a loaded machine makes the client replace its connection.
    assert proxy.call_counts["Watches"] < 5 and not proxy.call_counts["Watch"]


def test_slow_consumer_pauses_only_itself(
    shared: Client, proxy: Proxy, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(multiplexer, "_BUFFER_BYTES_MAX", 2500)
    with shared.watch(key) as slow, shared.watch(key) as fast:
        versions = []
        while len(versions) < 8 or not cancelled_ids(proxy):
            versions.append(shared.put(key, bytes(1000)).version)
            assert next(fast).version == versions[-1] and len(versions) < 500
        assert [next(slow).version for _ in versions] == versions
        assert shared.put(key, "last").version == next(slow).version


def test_gap_ends_only_its_watch(shared: Client, proxy: Proxy, key: bytes) -> None:
    proxy.faults["Watches"].append(replace_a_change(oldest_version=77))
    with shared.watch(key, sort="a") as broken, shared.watch(key, sort="b") as other:
        shared.put(key, "", sort="a")
        with pytest.raises(treering.WatchGapError) as caught:
            next(broken)
        assert caught.value.oldest_version == 77
        assert shared.put(key, "", sort="b").version == next(other).version


def test_watch_resumes_after_a_temporary_error(shared: Client, proxy: Proxy, key: bytes) -> None:
    error = {"reason": "ERROR_REASON_UNAVAILABLE", "retry_after_ms": 1}
    proxy.faults["Watches"].append(replace_a_change(error=error))
    with shared.watch(key) as watch:
        assert shared.put(key, "").version == next(watch).version
    assert sum(it.HasField("watch") for it in proxy.requests["Watches"]) > 1


def test_watch_leaves_a_silent_stream(
    shared: Client, proxy: Proxy, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fall_silent(forward: Forward, context: Any) -> Iterator[bytes]:
        yield next(it for it in forward() if pb.WatchesResponse.FromString(it).events)
        yield from hang(forward, context)

    monkeypatch.setattr(multiplexer, "_TICK_S", 0.02)
    proxy.faults["Watches"].append(fall_silent)
    with shared.watch(key) as watch:
        watch._watcher._stream._call.responses.silence_max = 0.1
        assert shared.put(key, "").version == next(watch).version
    assert proxy.call_counts["Watches"] > 1
