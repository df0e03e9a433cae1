"""What only the asyncio interface has: many tasks, cancellation and event loops."""

import asyncio
import contextlib
import inspect

import pytest
from launcher import Node, wait_until
from nodes import TIMEOUT
from proxy import Proxy, hang

from treering import AsyncClient, Client, Put


def test_both_clients_have_the_same_methods() -> None:
    names = [name for name in dir(Client) if not name.startswith("_")]
    assert names == [name for name in dir(AsyncClient) if not name.startswith("_")]
    for name in names:
        blocking, other = getattr(Client, name), getattr(AsyncClient, name)
        assert inspect.signature(blocking).parameters == inspect.signature(other).parameters
        assert blocking.__doc__ and not inspect.iscoroutinefunction(blocking)


def test_tasks_beyond_the_call_limit_wait_or_can_be_cancelled(
    cluster: list[Node], key: bytes
) -> None:
    async def main() -> None:
        async with AsyncClient(cluster[0].address, timeout=TIMEOUT) as client:
            # A slot that a cancelled task kept would block the last round.
            for is_cancelled in [True, True, False]:
                tasks = [asyncio.create_task(client.get(key)) for _ in range(600)]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                if is_cancelled:
                    assert sum(task.cancel() for task in tasks) > 256
                results = await asyncio.gather(*tasks, return_exceptions=is_cancelled)
            assert [entry.key for entry in results] == [key] * 600

    asyncio.run(main())


def test_cancelled_iteration_loses_nothing(cluster: list[Node], key: bytes) -> None:
    async def main() -> None:
        async with AsyncClient(cluster[0].address, keyspace="ledger", timeout=TIMEOUT) as client:
            watch, sorts = await client.watch(key), [b"%02d" % number for number in range(20)]
            waiting = asyncio.ensure_future(anext(watch))
            await client.get(key)
            assert waiting.cancel()
            await client.write(key, [Put(sort, "") for sort in sorts])
            assert [(await anext(watch)).sort for _ in sorts] == sorts

            scan, found, cancel_count = client.scan(key, page_size=5), [], 0
            async for entry in scan:
                found.append(entry.sort)
                fetching = asyncio.ensure_future(anext(scan, None))
                await asyncio.sleep(0)
                cancel_count += fetching.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    found += [it.sort for it in [await fetching] if it]
            assert found == sorts and cancel_count > 0

    asyncio.run(main())


def test_iterator_rejects_a_second_consumer(cluster: list[Node], key: bytes) -> None:
    async def main() -> None:
        async with AsyncClient(cluster[0].address, keyspace="ledger", timeout=TIMEOUT) as client:
            watch = await client.watch(key)
            for iterator in [watch, client.scan(key)]:
                first = asyncio.ensure_future(anext(iterator))
                await asyncio.sleep(0)
                with pytest.raises(RuntimeError, match="another thread or task"):
                    await anext(iterator)
                await client.write(key, [Put("a", ""), Put("b", "")])
                assert [(await first).sort, (await anext(iterator)).sort] == [b"a", b"b"]

    asyncio.run(main())


def test_client_serves_one_event_loop_after_another(cluster: list[Node], key: bytes) -> None:
    client = AsyncClient(cluster[0].address, timeout=TIMEOUT)
    asyncio.run(client.put(key, "600"))
    assert asyncio.run(client.get(key)).text == "600"
    asyncio.run(client.close())


def test_task_that_is_cancelled_while_it_releases_a_lock_frees_it(proxy: Proxy, key: bytes) -> None:
    async def main() -> None:
        options = {"keyspace": "ledger", "discovery": False, "timeout": TIMEOUT}
        async with AsyncClient(proxy.address, **options) as client:

            async def hold() -> None:
                async with client.lock(key, ttl=3600):
                    proxy.faults["Transact"].append(hang)
                    leaving.set()

            leaving, task = asyncio.Event(), asyncio.create_task(hold())
            await leaving.wait()
            await asyncio.to_thread(wait_until, lambda: not proxy.faults["Transact"])
            assert task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            async with client.lock(key, wait=TIMEOUT):
                pass

    asyncio.run(main())
