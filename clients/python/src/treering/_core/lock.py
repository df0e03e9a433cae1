"""A lock: an entry with a TTL whose value is the random ID of its owner."""

import contextlib
import dataclasses
import math
import secrets
import threading
import time
from time import monotonic

from .._arguments import Level
from .._errors import (
    ConditionFailedError,
    LockLostError,
    TreeringError,
    UnavailableError,
    UnknownOutcomeError,
    UnreachableError,
    WatchGapError,
)
from .._proto import kv_pb2 as pb
from .._writes import Transaction
from . import transaction
from .executor import log
from .feed import Watcher
from .retry import Deadline
from .scope import Settings

# The pause after a failed renewal, and the least between attempts to take over an expired lock.
_RETRY_DELAY_S = 0.1
# The share of the TTL that a holder relies on. The rest is a margin for the clocks.
_VALID_SHARE = 0.9
# An interrupted call waits this long for the deletion of its entry, since closing the client would
# cancel that.
_WITHDRAWAL_WAIT_S = 1.0


def _new_owner() -> bytes:
    return secrets.token_hex(16).encode()


class Lease:
    """One acquisition of a lock. It is thread-safe.

    It is valid for 90% of the TTL from the moment at which the latest successful write was sent, so
    the holder notices a loss before another owner can acquire the lock.
    """

    def __init__(self, settings: Settings, key: bytes, ttl: float) -> None:
        # A renewal must not wait behind a burst of the application's requests.
        self._settings = dataclasses.replace(
            settings, level=Level.QUORUM, sloppy=None, synced=True, is_urgent=True
        )
        self._executor = settings.cluster.executor
        self._key, self._ttl = key, ttl
        self.owner = _new_owner()
        self.token = 0
        # The owners of earlier claims, which may have taken effect or may still do so.
        self._abandoned: set[bytes] = set()
        self._sent_at = -math.inf
        self._loss: str | None = None
        self._ended = self._executor.runtime.create_event()
        self._lock = threading.Lock()

    @property
    def _valid_until(self) -> float:
        return self._sent_at + self._ttl * _VALID_SHARE

    @property
    def is_held(self) -> bool:
        """True until the lease is released or lost. It never becomes true again."""
        if monotonic() >= self._valid_until:
            self._end(f"it was not renewed within {_VALID_SHARE:.0%} of its TTL of {self._ttl} s")
        return not self._ended.is_set()

    def check(self) -> None:
        """Raises `LockLostError` unless the lease is held."""
        if not self.is_held:
            cause = self._loss or "it was released"
            raise LockLostError(f"the lock {self._key!r} is no longer held: {cause}")

    async def acquire(self, wait: float) -> bool:
        """Returns false if other owners have held the lock for `wait` seconds.

        An outage is an error only if it lasts until then. Without a limit, it is also one if the
        cluster has never responded, so that a wrong address does not block forever.
        """
        deadline, outlasts_outages = Deadline(wait), math.isfinite(wait)
        while True:
            try:
                if (held := await self._try_acquire()) is None:
                    break
                outlasts_outages = True
                if (holder := held.current[0]) is not None and holder.value in self._abandoned:
                    with contextlib.suppress(ConditionFailedError):
                        await self._delete(holder.value)
                elif deadline.remaining() <= 0:
                    return False
                else:
                    await self._wait_for_release(held, deadline)
            except (UnavailableError, UnknownOutcomeError) as error:
                outlasts_outages |= not isinstance(error, UnreachableError)
                if not outlasts_outages or deadline.remaining() <= 0:
                    raise
                log.debug("an acquisition of the lock %r failed: %r", self._key, error)
                await self._executor.sleep(_RETRY_DELAY_S)
        self._executor.runtime.spawn(self._renew(), "lock", self._stop_renewing)
        return True

    async def wait_lost(self, wait: float) -> bool:
        """Returns true once the lease is lost, or false after a release or `wait` seconds."""
        until = monotonic() + wait
        while self.is_held and (now := monotonic()) < until:
            await self._ended.wait(min(until, self._valid_until) - now)
        return self._loss is not None

    async def release(self) -> None:
        """Ends the renewals, and deletes the entry if it still has this owner."""
        if self.is_held:
            self._end(None)
        try:
            await self._delete(self.owner)
        except ConditionFailedError:
            self._loss = self._loss or "its entry has expired or was replaced"
        except TreeringError:
            # A loss matters more to the caller.
            if self._loss is None:
                raise
        except BaseException as error:
            await self._withdraw(error)
            raise
        if self._loss is not None:
            self.check()

    def _if_owner(self, owner: bytes) -> Transaction:
        return Transaction(self._key).require(b"", equals=owner)

    async def _delete(self, owner: bytes) -> None:
        await transaction.run(self._settings, self._if_owner(owner).delete(b""))

    def _end(self, loss: str | None) -> None:
        with self._lock:
            if self._ended.is_set():
                return
            self._loss = loss
            self._ended.set()
        if loss is not None:
            log.warning("the lock %r is lost: %s", self._key, loss)

    async def _try_acquire(self) -> ConditionFailedError | None:
        claim = Transaction(self._key).require(b"", exists=False)
        # With the touch, a cluster that is too old to renew the lock does not grant it.
        claim.put(b"", self.owner, ttl=self._ttl).touch(b"", self._ttl)
        try:
            self._sent_at = monotonic()
            self.token = (await transaction.run(self._settings, claim)).version
            if monotonic() - self._sent_at > self._ttl / 3:
                # Retries have used up much of the TTL.
                await self._touch(None)
        except ConditionFailedError as held:
            return held
        except BaseException as error:
            is_definite = isinstance(error, Exception) and not isinstance(
                error, UnknownOutcomeError
            )
            if self.token or not is_definite:
                await self._withdraw(error)
                # The deletion must not affect a later claim.
                self._abandoned.add(self.owner)
                self.owner, self.token = _new_owner(), 0
            raise
        return None

    async def _withdraw(self, cause: BaseException) -> None:
        """Deletes the entry in the background, because `cause` has ended a claim or a release."""

        async def delete(owner: bytes) -> None:
            # If this fails too, the entry expires.
            with contextlib.suppress(TreeringError):
                await self._delete(owner)

        runtime = self._executor.runtime
        if runtime.can_spawn():
            ended = runtime.create_event()
            runtime.spawn(delete(self.owner), "lock", ended.set)
            if not isinstance(cause, Exception | GeneratorExit):
                await ended.wait(_WITHDRAWAL_WAIT_S)

    async def _wait_for_release(self, held: ConditionFailedError, deadline: Deadline) -> None:
        if (holder := held.current[0]) is None:
            return
        # A watch reports an expiry only when the node deletes the entry, which can be later.
        left = self._ttl if holder.expires_at is None else holder.expires_at - time.time()
        # The TTL limits the wait in case this machine's clock is behind.
        until = Deadline(min(deadline.remaining(), self._ttl, max(left, _RETRY_DELAY_S)))
        request = pb.WatchRequest(key=self._key, sort=b"", after_version=held.tablet_version)
        watcher = Watcher(self._settings, request)
        # After a gap, the next attempt reads the current state.
        with contextlib.closing(watcher), contextlib.suppress(WatchGapError):
            while (wait := until.remaining()) > 0:
                if any(change.value is None for change in await watcher.poll(wait)):
                    return

    async def _touch(self, deadline: Deadline | None) -> None:
        sent_at = monotonic()
        touch = self._if_owner(self.owner).touch(b"", self._ttl)
        await transaction.run(self._settings, touch, deadline)
        self._sent_at = sent_at

    async def _renew(self) -> None:
        pause = 0.0
        with self._executor.on_close(self._stop_renewing):
            while True:
                due_in = self._sent_at + self._ttl / 3 - monotonic()
                if await self._ended.wait(max(due_in, pause)) or not self.is_held:
                    return
                try:
                    timeout = min(self._valid_until - monotonic(), self._settings.timeout)
                    await self._touch(Deadline(timeout))
                    pause = 0.0
                except (UnavailableError, UnknownOutcomeError) as error:
                    log.debug("a renewal of the lock %r failed: %r", self._key, error)
                    pause = _RETRY_DELAY_S
                except ConditionFailedError:
                    self._end("its entry has expired or was replaced")
                except TreeringError as error:
                    self._end(f"a renewal failed with: {error}")

    def _stop_renewing(self) -> None:
        self._end("its client or event loop was closed")
