"""Runs a request on one node after another, until it succeeds or must be given up.

An overdue attempt counts as failed, so the next one starts. It stays in flight, however, and the
first response wins. While a response is arriving, its attempt is not overdue, because another would
compete for the same link.

Observing a call in flight doubles its CPU cost. The first attempt of a small request to a node that
has been fast is therefore a plain call, which ends when it is overdue.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Any, Generic, TypeVar

from .._errors import ClientClosedError
from .attempt import Attempt, Request
from .failure import Failure, Kind, timed_out
from .nodes import CHECK_TIMEOUT_S, Health, Node, Plan, choose, first_untried, has_untried
from .pool import Connection, Pool
from .retry import ATTEMPT_TIMEOUT_S, Deadline, Schedule
from .runtime import HEALTH_CHECK, Event, Metadata, Runtime
from .slots import Slots

T = TypeVar("T")

log = logging.getLogger("treering")
# A shorter timeout that expires says more about the caller than about the node.
_FAILURE_THRESHOLD_S = ATTEMPT_TIMEOUT_S / 4
# The progress of an upload is invisible, so it is assumed to advance at this rate.
_UPLOAD_BYTES_PER_S = 32 << 10
_SMALL_REQUEST_BYTES_MAX = 16 << 10
# The share of the timeout that a transfer has for itself. The rest remains for another node.
_TRANSFER_SHARE = 0.7
# A plain call to the only node lasts longer, because a retry could only replace its connection.
_ONLY_NODE_TIMEOUT_MAX_S = 4.0
# Messages of grpc.health.v1, encoded here to avoid a dependency. The service name `preferred` is
# serving while a node is ready and not impaired.
_CHECK_PREFERRED = b"\x0a\x09preferred"
_SERVING = b"\x08\x01"


class Executor:
    """Executes requests with retries. It is thread-safe."""

    def __init__(self, runtime: Runtime, metadata: Metadata) -> None:
        self.runtime = runtime
        self.pool = Pool(runtime)
        self.metadata = metadata
        # Health checks are useless while the client knows only one node.
        self.has_several_nodes = False
        self.slots = Slots(runtime)
        self._is_closed = False
        self._close_callbacks: set[Callable[[], None]] = set()

    async def close(self) -> None:
        """Closes the connections, and ends the background work and the pauses between retries."""
        await self.pool.close()
        self._is_closed = True
        for callback in self._close_callbacks.copy():
            callback()
        await self.runtime.close()

    def check_open(self) -> None:
        """Raises an error after `close`."""
        if self._is_closed:
            raise ClientClosedError("the client is closed")

    @contextlib.contextmanager
    def on_close(self, callback: Callable[[], None]) -> Iterator[None]:
        """Calls `callback` at least once if the client is closed before the block ends."""
        self._close_callbacks.add(callback)
        try:
            if self._is_closed:
                callback()
            yield
        finally:
            self._close_callbacks.discard(callback)

    async def sleep(self, seconds: float) -> None:
        """Waits, unless the client is closed."""
        closed = self.runtime.create_event()
        with self.on_close(closed.set):
            await closed.wait(seconds)

    async def run(
        self,
        request: Request[T],
        plan: Plan,
        deadline: Deadline,
        *,
        is_local: bool = False,
        ongoing: Attempt | None = None,
    ) -> T:
        """Returns the first successful result, or raises a `TreeringError`.

        `is_local` is for a `local` keyspace, in which each node has its own entries. The request
        then follows the order of the plan, and leaves a node only if that is unreachable and cannot
        have applied it. `ongoing` is an open call that serves as the first attempt.
        """
        return await _Execution(self, request, plan, deadline, is_local).run(ongoing)

    def record_failure(
        self, node: Node, connection: Connection, failure: Failure, *, is_write: bool
    ) -> None:
        """Avoids a node that has failed, and replaces its connection if it did not respond."""
        node.record(failure, is_write=is_write, now=monotonic())
        if failure.is_unreachable:
            self.pool.retire(connection)

    def check_if_due(self, node: Node, now: float) -> None:
        """Starts a health check in the background, if one is due."""
        if self.has_several_nodes and node.claim_check(now):
            # Requests must work even if no thread can start.
            with contextlib.suppress(RuntimeError):
                self.runtime.spawn(self._check(node), "health")

    async def _check(self, node: Node) -> None:
        try:
            connection = self.pool.acquire(node.address)
        except Failure:
            # Requests report a closed client or an unreadable certificate themselves.
            return
        try:
            health = await _fetch_health(connection, self.metadata)
            if health is Health.UNRESPONSIVE:
                self.pool.retire(connection)
        finally:
            self.pool.release(connection)
            await self.pool.close_unused()
        if health is not node.health:
            log.debug("the node %s is %s", node.address, health.name.lower())
        node.record_check(health, monotonic())


async def _fetch_health(connection: Connection, metadata: Metadata) -> Health:
    channel = connection.channel
    try:
        response = await channel.call(HEALTH_CHECK, _CHECK_PREFERRED, CHECK_TIMEOUT_S, metadata)
    except Failure as failure:
        # Nodes up to version 0.2.0 lack the name, and a proxy may lack the whole service.
        return Health.HEALTHY if failure.kind is Kind.UNSUPPORTED else Health.UNRESPONSIVE
    return Health.HEALTHY if response.startswith(_SERVING) else Health.IMPAIRED


class _Execution(Generic[T]):
    """The attempts of one request. At most one of those in flight is not overdue."""

    def __init__(
        self,
        executor: Executor,
        request: Request[T],
        plan: Plan,
        deadline: Deadline,
        is_local: bool,
    ) -> None:
        self._executor, self._request, self._plan = executor, request, plan
        self._deadline, self._is_local = deadline, is_local
        self._schedule = Schedule(deadline, request.attempt_timeout)
        self._tried: set[Node] = set()
        self._attempts: list[Attempt] = []
        # When the next attempt starts, or None if none is planned.
        self._next_at: float | None = 0.0
        self._has_slot = False
        self._result: T | None = None

    async def run(self, ongoing: Attempt | None) -> T:
        request, executor = self._request, self._executor
        if ongoing is not None:
            executor.pool.share(ongoing.connection)
            self._attempts, self._next_at = [ongoing], None
        try:
            while self._result is None and not request.is_cancelled:
                if self._next_at is not None and monotonic() >= self._next_at:
                    self._next_at = None
                    await self._start()
                elif self._attempts:
                    await self._wait()
                elif self._next_at is not None:
                    self._release_slot()
                    await executor.pool.close_unused()
                    await executor.sleep(self._next_at - monotonic())
                    self._next_at = 0.0
                else:
                    break
        finally:
            self._release_slot()
            while self._attempts:
                self._end(self._attempts[0])
            await executor.pool.close_unused()
        if self._result is None:
            raise request.history.error()
        executor.slots.record_success()
        return self._result

    def _release_slot(self) -> None:
        if self._has_slot:
            self._has_slot = False
            self._executor.slots.release()

    def _wakeup(self) -> Event:
        self._request.wakeup = self._request.wakeup or self._executor.runtime.create_event()
        return self._request.wakeup

    async def _start(self) -> None:
        request, executor, deadline = self._request, self._executor, self._deadline
        is_retry = request.history.failure is not None
        if not self._has_slot:
            is_urgent = is_retry or request.is_urgent
            self._has_slot = await executor.slots.acquire(deadline, is_urgent=is_urgent)
        self._result, now = request.cached_result(), monotonic()
        if self._result is not None or not self._has_slot or now >= deadline.at:
            return
        if self._is_local:
            node = first_untried(self._plan, self._tried)
        else:
            check = executor.check_if_due
            node = choose(self._plan, self._tried, now, check, is_write=request.is_write)
        try:
            connection = executor.pool.acquire(node.address)
        except Failure as failure:
            self._plan_retry(node, failure)
            return
        attempt = Attempt(node, connection, self._schedule.attempt_timeout(now))
        self._attempts.append(attempt)
        is_small = request.size_bytes <= _SMALL_REQUEST_BYTES_MAX and not request.is_stream
        try:
            if (request.is_write or self._is_local) and not connection.has_responded:
                attempt.connect(self._wakeup(), deadline)
            elif is_small and not is_retry and node.is_fast(now):
                message = attempt.message = request.prepare(attempt.timeout)
                timeout, call = attempt.timeout, connection.channel.call
                if not executor.has_several_nodes:
                    share = deadline.remaining() * _TRANSFER_SHARE
                    timeout = max(timeout, min(share, _ONLY_NODE_TIMEOUT_MAX_S))
                response = await call(request.method, message, timeout, executor.metadata)
                self._accept(attempt, response)
            else:
                self._send(attempt)
        except Failure as failure:
            self._end(attempt)
            self._lose(attempt, failure)

    def _send(self, attempt: Attempt) -> None:
        for other in [it for it in self._attempts if it.is_connecting and it is not attempt]:
            self._end(other)
        self._next_at = None
        attempt.send(self._request, self._executor.metadata, self._wakeup(), self._deadline)

    async def _wait(self) -> None:
        """Handles the next outcome of an attempt in flight, or waits for one."""
        wakeup = self._wakeup()
        wakeup.clear()
        for attempt in self._attempts:
            try:
                if self._poll(attempt):
                    return
            except Failure as failure:
                self._end(attempt)
                self._lose(attempt, failure)
                return
        times = [self._deadline.at, *(it.due_at for it in self._attempts if not it.is_overdue)]
        if self._next_at is not None:
            times.append(self._next_at)
        if not self._request.is_cancelled:
            await wakeup.wait(min(times) - monotonic())

    def _poll(self, attempt: Attempt) -> bool:
        """Returns true if the state of an attempt has changed."""
        assert attempt.responses is not None
        attempt.discount_queueing(self._deadline)
        if not attempt.is_connecting and (response := attempt.responses.take()) is not None:
            self._accept(attempt, response)
            return True
        now = monotonic()
        if now >= self._deadline.at:
            raise timed_out(attempt.node.address)
        if attempt.is_connecting and attempt.has_connected():
            self._send(attempt)
            return True
        if attempt.is_overdue or now < attempt.due_at:
            return False
        attempt.due_at = self._end_of_transfer(attempt, now)
        if now >= attempt.due_at:
            self._lose(attempt, timed_out(attempt.node.address))
        return True

    def _end_of_transfer(self, attempt: Attempt, now: float) -> float:
        """Returns the time until which a late attempt counts as making progress."""
        assert attempt.responses is not None
        request, started_at = self._request, attempt.started_at
        if attempt.is_connecting or attempt.node.health is Health.IMPAIRED:
            return now
        limit = started_at + (self._deadline.at - started_at) * _TRANSFER_SHARE
        if not (attempt.responses.has_headers and request.may_have_large_response):
            limit = min(limit, started_at + request.size_bytes / _UPLOAD_BYTES_PER_S)
        if now < limit:
            # A stream has headers even if its node is cut off from the replicas.
            self._executor.check_if_due(attempt.node, now)
        return min(limit, now + ATTEMPT_TIMEOUT_S / 2)

    def _accept(self, attempt: Attempt, response: Any) -> None:
        request, now = self._request, monotonic()
        try:
            self._result = request.accept(attempt, response)
        except Failure as failure:
            self._end(attempt)
            self._fail(attempt, failure)
            return
        # The call has ended, or belongs to the request now.
        attempt.responses, attempt.connection.has_responded = None, True
        is_late = now - attempt.started_at > ATTEMPT_TIMEOUT_S
        if is_late:
            self._executor.pool.restore(attempt.connection)
        attempt.node.record_latency(is_late=is_late, now=now)
        attempt.node.record(None, is_write=request.is_write, now=now)

    def _lose(self, attempt: Attempt, failure: Failure) -> None:
        if not attempt.is_connecting:
            self._request.record_lost_call(failure)
        self._fail(attempt, attempt.classify(failure))

    def _fail(self, attempt: Attempt, failure: Failure) -> None:
        was_overdue, attempt.is_overdue = attempt.is_overdue, True
        if was_overdue and failure.kind is not Kind.PERMANENT:
            # Its retry is planned already.
            self._request.history.record(failure)
            return
        if not failure.is_timeout or monotonic() - attempt.started_at >= _FAILURE_THRESHOLD_S:
            node, is_write = attempt.node, self._request.is_write
            self._executor.record_failure(node, attempt.connection, failure, is_write=is_write)
        self._plan_retry(attempt.node, failure)

    def _plan_retry(self, node: Node, failure: Failure) -> None:
        request, now = self._request, monotonic()
        log.debug("an attempt on %s failed: %r", node.address, failure.error)
        request.history.record(failure)
        is_slow = failure.is_timeout and failure.kind is Kind.NO_RESPONSE
        is_down = failure.is_unreachable and not is_slow
        if self._is_local and (not is_down or request.history.may_be_applied):
            self._plan = [[node]]
        self._tried.add(node)
        has_tried_all = not has_untried(self._plan, self._tried)
        delay = self._schedule.delay_after(failure, has_tried_all=has_tried_all, now=now)
        if has_tried_all:
            self._tried.clear()
            if request.history.failure is failure and failure.kind is Kind.UNSUPPORTED:
                delay = None
        self._next_at = now + delay if delay is not None and request.may_retry() else None
        # After FORGOTTEN, only an earlier attempt can still report the outcome.
        if failure.kind is Kind.PERMANENT and not failure.is_outcome_unknown:
            while self._attempts:
                self._end(self._attempts[0])

    def _end(self, attempt: Attempt) -> None:
        self._attempts.remove(attempt)
        if attempt.responses is not None:
            self._executor.pool.remove_stream(attempt.connection, attempt.responses)
        self._executor.pool.release(attempt.connection)
