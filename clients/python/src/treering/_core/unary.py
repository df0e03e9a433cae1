"""Operations on one partition that have a single response."""

from time import monotonic
from typing import Any, TypeAlias

from .._proto import kv_pb2 as pb
from .attempt import Attempt, Request
from .retry import new_operation_id, to_node_timeout_ms
from .scope import Scope

Write: TypeAlias = pb.PutRequest | pb.DeleteRequest | pb.WriteRequest


class Call(Request[Any]):
    """A request whose response is its result."""

    def __init__(self, scope: Scope, method: str, message: Any, *, is_write: bool) -> None:
        message.keyspace = scope.settings.keyspace
        scope.set_options(message.options)
        super().__init__(method, is_write=is_write, size_bytes=message.ByteSize())
        if isinstance(message, pb.TransactRequest):
            has_get = any(step.HasField("get") for step in message.steps)
            self.may_have_large_response = has_get or bool(message.conditions)
        self.is_urgent = scope.settings.is_urgent
        self._scope, self._message = scope, message

    async def run(self, key: bytes = b"") -> Any:
        """Sends the request to a node for `key`, which is by default the key of the message."""
        scope, key = self._scope, key or self._message.key
        await scope.wait_for_watches([key])
        plan, is_local = scope.plan(key, is_write=self.is_write), scope.routes.is_local
        response = await scope.executor.run(self, plan, scope.deadline, is_local=is_local)
        scope.observe(key, response)
        return response

    def may_retry(self) -> bool:
        """See `Request.may_retry`."""
        return self._scope.is_retry_safe(self.history)

    def prepare(self, timeout: float) -> Any:
        """See `Request.prepare`."""
        if self.is_write:
            options = self._message.options
            options.age_ms = self.history.begin_attempt(monotonic())
            # A rejection that arrives before the attempt is overdue keeps the outcome definite.
            options.timeout_ms = to_node_timeout_ms(timeout)
        return self._message

    def accept(self, attempt: Attempt, response: Any) -> Any:
        """See `Request.accept`."""
        return response


async def get(scope: Scope, key: bytes, sort: bytes) -> pb.GetResponse:
    """Reads an entry."""
    message = pb.GetRequest(key=key, sort=sort)
    message.options.min_version = scope.session_token(key)
    response: pb.GetResponse = await Call(scope, "Get", message, is_write=False).run()
    return response


async def write(scope: Scope, method: str, message: Write) -> pb.WriteResponse:
    """Sends a put, a delete or an atomic write, with one operation ID for all attempts."""
    message.options.operation = new_operation_id()
    response: pb.WriteResponse = await Call(scope, method, message, is_write=True).run()
    return response
