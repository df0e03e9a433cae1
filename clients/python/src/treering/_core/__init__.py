"""Routing, retries, batches and streams, shared by both clients. This package performs no I/O.

Its coroutines await only the methods of `runtime`. Those of the asyncio runtime suspend. Those of
the blocking runtime return without suspending, so `Client` runs the same code with no event loop.
"""
