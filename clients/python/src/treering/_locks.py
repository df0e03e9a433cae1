"""The lock, for both interfaces."""

from __future__ import annotations

from typing import NamedTuple

from ._arguments import Duration, to_wait
from ._core.lock import Lease
from ._core.scope import Settings
from ._errors import LockTimeoutError, TreeringError
from ._io.blocking import run
from ._writes import Transaction, check_transaction, with_guard


class LockOptions(NamedTuple):
    """The arguments of `Client.lock`."""

    settings: Settings
    key: bytes
    ttl: float
    wait: float


class _LockBase:
    def __init__(self, options: LockOptions) -> None:
        self._options = options
        self._lease: Lease | None = None
        self._needs_release = False

    @property
    def token(self) -> int:
        """The fencing token: the version of the acquisition. Each later owner has a larger one."""
        return self._acquired().token

    @property
    def is_held(self) -> bool:
        """True from the acquisition until the release, or until this client notices a loss."""
        return self._lease is not None and self._lease.is_held

    def check(self) -> None:
        """Raises `LockLostError` unless `is_held`. It sends no request."""
        self._acquired().check()

    def guard(self, transaction: Transaction) -> Transaction:
        """Returns a copy of `transaction` with a last condition: this owner still has the lock.

        The cluster tests the condition, so it also stops a process that has paused for too long.
        `transact` then raises `GuardFailedError`.
        """
        check_transaction(transaction)
        key, keyspace = self._options.key, self._options.settings.keyspace
        return with_guard(transaction, keyspace, key, self._acquired().owner)

    def _acquired(self) -> Lease:
        if self._lease is None:
            raise RuntimeError("the lock has not been acquired; use it in a `with` statement")
        return self._lease

    async def _acquire(self) -> bool:
        if self._needs_release:
            raise RuntimeError("this lock is in use and is not reentrant; call lock() for each use")
        self._needs_release, is_acquired = True, False
        try:
            settings, key, ttl, wait = self._options
            lease = Lease(settings, key, ttl)
            if is_acquired := await lease.acquire(wait):
                self._lease = lease
            return is_acquired
        finally:
            self._needs_release = is_acquired

    async def _release(self) -> None:
        lease = self._acquired()
        if self._needs_release:
            self._needs_release = False
            await lease.release()

    async def _enter(self) -> None:
        if not await self._acquire():
            key, wait = self._options.key, self._options.wait
            raise LockTimeoutError(f"the lock {key!r} still has another owner after {wait} s")

    async def _exit(self, error_class: object) -> None:
        try:
            await self._release()
        except TreeringError:
            # The error of the block takes precedence, and the entry expires.
            if error_class is None:
                raise


class Lock(_LockBase):
    """A lock from `Client.lock`. It is not reentrant, so each thread needs its own object."""

    def __enter__(self) -> Lock:
        run(self._enter())
        return self

    def __exit__(self, error_class: object, *_: object) -> None:
        run(self._exit(error_class))

    def acquire(self) -> bool:
        """Waits for the lock, and starts to renew it. Returns false once `wait` has passed."""
        return run(self._acquire())

    def release(self) -> None:
        """Releases the lock. If that fails, it expires. A second call does nothing.

        Raises:
            LockLostError: The lock was lost earlier, so another owner may have held it meanwhile.
        """
        run(self._release())

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Returns true once the lock is lost, or false after its release or `timeout` seconds."""
        return run(self._acquired().wait_lost(to_wait(timeout, "timeout")))


class AsyncLock(_LockBase):
    """`Lock` for `async with`. A task renews it, so the event loop must keep running."""

    async def __aenter__(self) -> AsyncLock:
        await self._enter()
        return self

    async def __aexit__(self, error_class: object, *_: object) -> None:
        await self._exit(error_class)

    async def acquire(self) -> bool:
        """See `Lock.acquire`."""
        return await self._acquire()

    async def release(self) -> None:
        """See `Lock.release`."""
        await self._release()

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """See `Lock.wait_lost`."""
        return await self._acquired().wait_lost(to_wait(timeout, "timeout"))
