"""The two implementations of `_core.runtime` on grpcio: blocking and asyncio."""
