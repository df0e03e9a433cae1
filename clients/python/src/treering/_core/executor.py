"""Runs a request on one node after another, until it succeeds or must be given up."""

import abc
import logging
from time import monotonic
from typing import Generic, TypeVar

from .._errors import InvalidRequestError
from .failure import Failure, Kind
from .nodes import CHECK_TIMEOUT_S, Health, Node, Plan, choose, first_untried, has_untried
from .pool import Connection, Pool
from .retry import ATTEMPT_TIMEOUT_S, History, Schedule
from .runtime import HEALTH_CHECK, MESSAGE_BYTES_MAX, Metadata, Runtime

T = TypeVar("T")

log = logging.getLogger("treering")
# A shorter timeout that expires says more about the caller than about the node.
_FAILURE_THRESHOLD_S = ATTEMPT_TIMEOUT_S / 4
# Leaves room for the options that each attempt sets.
_REQUEST_BYTES_MAX = MESSAGE_BYTES_MAX - 1024
# Messages of grpc.health.v1, encoded here to avoid a dependency. The service name `preferred` is
# serving while a node is ready and not impaired.
_CHECK_PREFERRED = b"\x0a\x09preferred"
_SERVING = b"\x08\x01"


class Request(abc.ABC, Generic[T]):
    """A request that can be attempted on any node."""

    def __init__(self, *, is_write: bool, size_bytes: int = 0) -> None:
        if size_bytes > _REQUEST_BYTES_MAX:
            raise InvalidRequestError(
                f"the request has {size_bytes} bytes, and the limit is {_REQUEST_BYTES_MAX}; "
                "split it into smaller requests"
            )
        self.is_write = is_write
        self.history = History(is_write=is_write)
        # Allows 1 microsecond per byte for the transfer.
        self.attempt_timeout = ATTEMPT_TIMEOUT_S + size_bytes / 1e6

    def cached_result(self) -> T | None:
        """Returns the result if another task has obtained it while this one was waiting."""
        return None

    def may_retry(self) -> bool:
        """Returns false if a failed attempt must be the last, even though time remains."""
        return True

    @abc.abstractmethod
    async def attempt(self, connection: Connection, timeout: float, metadata: Metadata) -> T:
        """Sends the request once. Raises `Failure` if that fails."""


class Executor:
    """Executes requests with retries. It is thread-safe."""

    def __init__(self, runtime: Runtime, metadata: Metadata) -> None:
        self.runtime = runtime
        self.pool = Pool(runtime)
        self.metadata = metadata
        # Health checks are useless while the client knows only one node.
        self.has_several_nodes = False

    async def close(self) -> None:
        """Closes the connections, and ends the health checks."""
        await self.pool.close()
        await self.runtime.close()

    async def run(
        self, request: Request[T], plan: Plan, deadline: float, *, is_local: bool = False
    ) -> T:
        """Returns the first successful result, or raises a `TreeringError`.

        `is_local` is for a `local` keyspace, in which each node has its own entries. The request
        then follows the order of the plan, and leaves a node only if that is unreachable and cannot
        have applied it.
        """
        schedule = Schedule(deadline, request.attempt_timeout)
        tried: set[Node] = set()
        while await self.runtime.acquire_slot(schedule.remaining(monotonic())):
            try:
                if (cached := request.cached_result()) is not None:
                    return cached
                if schedule.remaining(monotonic()) <= 0:
                    break
                if is_local:
                    node = first_untried(plan, tried)
                else:
                    now, is_write = monotonic(), request.is_write
                    node = choose(plan, tried, now, self.check_if_due, is_write=is_write)
                return await self._attempt(request, node, schedule, is_local=is_local)
            except Failure as caught:
                # A traceback would form a reference cycle that holds the request's data.
                failure = caught.with_traceback(None)
            finally:
                self.runtime.release_slot()
            log.debug("an attempt on %s failed: %r", node.address, failure.error)
            request.history.record(failure)
            is_slow = failure.is_timeout and failure.kind is Kind.NO_RESPONSE
            is_down = failure.is_unreachable and not is_slow
            if is_local and (not is_down or request.history.may_be_applied):
                plan = [[node]]
            tried.add(node)
            has_tried_all = not has_untried(plan, tried)
            if has_tried_all:
                tried.clear()
                if request.history.failure is failure and failure.kind is Kind.UNSUPPORTED:
                    break
            delay = schedule.delay_after(failure, has_tried_all=has_tried_all, now=monotonic())
            if delay is None or not request.may_retry():
                break
            if delay:
                await self.runtime.sleep(delay)
        raise request.history.error()

    async def _attempt(
        self, request: Request[T], node: Node, schedule: Schedule, *, is_local: bool
    ) -> T:
        connection = self.pool.acquire(node.address)
        started_at = monotonic()
        try:
            if (request.is_write or is_local) and not connection.has_responded:
                await _connect(connection, schedule.attempt_timeout(started_at))
            timeout = schedule.attempt_timeout(monotonic())
            result = await request.attempt(connection, timeout, self.metadata)
        except Failure as failure:
            if not failure.is_timeout or monotonic() - started_at >= _FAILURE_THRESHOLD_S:
                self.record_failure(node, connection, failure, is_write=request.is_write)
            raise
        finally:
            await self.pool.release(connection)
        connection.has_responded = True
        node.record(None, is_write=request.is_write, now=monotonic())
        return result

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
            self.runtime.spawn(self._check(node))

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
            await self.pool.release(connection)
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


async def _connect(connection: Connection, timeout: float) -> None:
    """Connects first, so that a failure to connect differs from a lost or slow response."""
    try:
        await connection.channel.call(HEALTH_CHECK, b"", timeout, ())
    except Failure as failure:
        if failure.is_unreachable:
            raise Failure(Kind.NOT_SENT, failure.error, is_timeout=failure.is_timeout) from None
        # Any error response proves the connection too.
    connection.has_responded = True
