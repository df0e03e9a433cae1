"""Workers that take turns under a lock, and count their jobs, with asyncio.

Usage: treering keyspace create ledger --engine raft
       python lock.py [HOST:PORT]
"""

import asyncio
import contextlib
import sys
import uuid
from collections.abc import AsyncIterator

from treering import AsyncClient, ConditionFailedError, Transaction


@contextlib.asynccontextmanager
async def lock(ledger: AsyncClient, key: str, owner: str) -> AsyncIterator[int]:
    """Holds the lock of the partition `key` for up to 30 s. Yields its version."""
    while True:
        try:
            version = await ledger.put_if(key, owner, sort="lock", exists=False, ttl=30)
            break
        except ConditionFailedError as held:
            # Waits for a release or an expiry since the failed attempt.
            async with ledger.watch(key, sort="lock", after=held.tablet_version) as watch:
                async for change in watch:
                    if change.value is None:
                        break
    try:
        yield version
    finally:
        # The condition fails if the lock has expired, and then there is nothing to release.
        with contextlib.suppress(ConditionFailedError):
            await ledger.delete_if(key, sort="lock", version=version)


async def work(ledger: AsyncClient, key: str, name: str) -> None:
    """Runs 3 jobs, each under the lock."""
    for _ in range(3):
        async with lock(ledger, key, name) as version:
            # The condition fences off a worker that has paused until its lock expired.
            job = Transaction(key).require("lock", version=version).increment("jobs")
            print(f"job {(await ledger.transact(job)).counter(0)}: {name}")


async def main() -> None:
    """Runs 4 workers."""
    key = f"report:{uuid.uuid4()}"
    async with AsyncClient(sys.argv[1:] or "127.0.0.1:4200", keyspace="ledger") as ledger:
        await asyncio.gather(*(work(ledger, key, f"worker {number}") for number in range(4)))
        print("total:", (await ledger.get(key, sort="jobs")).text)
        await ledger.delete_range(key)


if __name__ == "__main__":
    asyncio.run(main())
