"""Operations use their whole timeout, and start and close as their help says."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from launcher import Node, wait_until
from nodes import TIMEOUT
from proxy import Forward, Proxy, break_after_first, hang, reject

import treering
from treering import AsyncClient, Client
from treering._core import attempt, retry, slots
from treering._io.aio import AsyncRuntime
from treering._proto import kv_pb2 as pb


def test_overdue_attempt_can_still_succeed(
    proxied: Client, proxy: Proxy, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxied.put(key, "600")
    monkeypatch.setattr(attempt, "ATTEMPT_TIMEOUT_S", 0.02)
    found = pb.GetResponse(values=[{"value": b"late"}])
    written = pb.BatchWriteResponse(outcomes=[{"written": {"replicas": 7}}])
    for method, response in [("Get", found), ("BatchWrite", written)]:

        def late(*_: Any, method: str = method, response: Any = response) -> Iterator[bytes]:
            wait_until(lambda: len(proxy.requests[method]) > 1)
            yield response.SerializeToString()

        proxy.faults[method] += [late, reject("FORGOTTEN"), *[hang] * 12]
    assert proxied.get(key).text == "late"
    assert proxied.put_many({key: ""})[0].replicas == 7
    attempts = [it.writes[0].options for it in proxy.requests["BatchWrite"]]
    assert len({it.operation for it in attempts}) == 1
    assert [it.age_ms for it in attempts].count(0) == 1


def test_arriving_response_has_no_competitor(
    proxied: Client, proxy: Proxy, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow_body(forward: Forward, context: Any) -> Iterator[bytes]:
        context.send_initial_metadata(())
        time.sleep(attempt.ATTEMPT_TIMEOUT_S + 0.15)
        yield from forward()

    # On a loaded machine, even the headers can be late.
    for timeout in [0.05, 0.5, 5.0]:
        monkeypatch.setattr(attempt, "ATTEMPT_TIMEOUT_S", timeout)
        proxy.requests["Get"].clear()
        proxy.faults["Get"].append(slow_body)
        proxied.get(key)
        if len(proxy.requests["Get"]) == 1:
            break
    assert len(proxy.requests["Get"]) == 1


def test_queue_spares_a_timeout_only_while_requests_succeed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = [0.0]
    for module in [retry, slots]:
        monkeypatch.setattr(module, "monotonic", lambda: clock[0])
    monkeypatch.setattr(AsyncRuntime, "request_count_max", 1)

    async def time_left(client: AsyncClient, timeout: float | None, is_advancing: bool) -> Any:
        settings = client._override(None, timeout)
        queue, deadline = settings.cluster.executor.slots, settings.start_timeout()
        assert await queue.acquire(deadline, is_urgent=False)
        waiting = asyncio.create_task(queue.acquire(deadline, is_urgent=False))
        await asyncio.sleep(0)
        clock[0] += 60
        if is_advancing:
            queue.record_success()
        queue.release()
        return await waiting and deadline.remaining()

    assert asyncio.run(time_left(AsyncClient().with_options(timeout=3), None, True)) == 3
    assert not asyncio.run(time_left(AsyncClient(), None, False))
    assert not asyncio.run(time_left(AsyncClient(), 3, True))


def test_async_watch_sees_the_writes_that_follow_the_call(proxy: Proxy, key: bytes) -> None:
    async def main() -> None:
        options = {"keyspace": "ledger", "discovery": False, "timeout": TIMEOUT}
        async with AsyncClient(proxy.address, **options) as client:
            for write in [
                lambda: client.put(key, "1"),
                lambda: client.put_many({key: "1"}),
                lambda: client.increment(key),
                lambda: client.delete_range(key),
            ]:
                proxy.faults["Watch"].append(reject("OVERLOADED", 50))
                watch = client.watch(key)
                await write()
                await watch
                await client.put(key, "", sort="later")
                assert (await anext(watch)).sort == b""
                await watch.close()

    asyncio.run(main())


def test_poll_returns_during_a_failover(proxied: Client, proxy: Proxy, key: bytes) -> None:
    proxy.faults["Watch"] += [break_after_first, *[hang] * 10]
    with proxied.keyspace("ledger").watch(key) as watch:
        while len(proxy.requests["Watch"]) < 2:
            assert watch.poll(0.01) == []


def test_close_interrupts_a_retry_delay(proxied: Client, proxy: Proxy, key: bytes) -> None:
    proxy.faults["Get"].append(reject("OVERLOADED", 10**6))
    session = proxied.session()
    with ThreadPoolExecutor() as threads:
        reading = threads.submit(proxied.get, key, timeout=10**4)
        wait_until(lambda: not proxy.faults["Get"])
        proxied.close()
        assert isinstance(reading.exception(TIMEOUT), treering.ClientClosedError)
    for call in [
        proxied.ping,
        proxied.changes,
        proxied.lock(key).acquire,
        lambda: proxied.watch(key),
        lambda: proxied.put_many({key: ""}),
        lambda: proxied.delete_range(key),
        lambda: next(proxied.scan()),
        lambda: session.observe(key, 1),
    ]:
        with pytest.raises(treering.ClientClosedError):
            call()


GEVENT_PROGRAM = """
from gevent import monkey
monkey.patch_all()
import sys, gevent, treering

node, stalled, key, timeout = sys.argv[1:]
with treering.Client(node, keyspace="ledger", timeout=float(timeout)) as client:
    with client.lock(key + "-lock"), client.watch(key) as watch:
        assert watch.poll(0.01) == []
        first = gevent.spawn(next, watch)
        for _ in range(2):
            counters = [gevent.spawn(client.increment, key) for _ in range(20)]
            gevent.joinall(counters, raise_error=True)
        assert first.get().value == b"1"
    assert [entry.text for entry in client.scan(key)] == ["40"]
    assert client.delete_range(key) == 1

def fail(call):
    try:
        list(call(key, timeout=0.1))
    except (treering.TimedOutError, treering.UnknownOutcomeError):
        print("expired")

with treering.Client(stalled, discovery=False, timeout=float(timeout)) as client:
    client.ping()
    calls = [client.get, client.scan, client.watch, client.delete_range]
    gevent.joinall([gevent.spawn(fail, call) for call in calls], raise_error=True)
"""


def test_calls_work_and_expire_under_gevent(cluster: list[Node], proxy: Proxy, key: bytes) -> None:
    for method in ["Get", "Scan", "Watch", "DeleteRange"]:
        proxy.faults[method] += [hang] * 3
    arguments = [cluster[0].address, proxy.address, key.decode(), str(TIMEOUT)]
    command = [sys.executable, "-c", GEVENT_PROGRAM, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (result.returncode, result.stdout.split()) == (0, ["expired"] * 4), result.stderr
