"""Workers that take turns under a lock, and count their jobs, with asyncio.

Usage: treering keyspace create ledger --engine raft
       python lock.py [HOST:PORT]
"""

import asyncio
import sys
import uuid

from treering import AsyncClient, Transaction


async def work(ledger: AsyncClient, key: str, name: str) -> None:
    """Runs 3 jobs, each under the lock."""
    for _ in range(3):
        async with ledger.lock(key) as lock:
            # The guard fences off a worker that has paused until its lock expired.
            job = lock.guard(Transaction(key).increment("jobs"))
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
