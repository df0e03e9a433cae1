"""Operations on one partition that have a single response."""

from time import monotonic
from typing import Any, TypeAlias

from .._proto import kv_pb2 as pb
from .executor import Request
from .pool import Connection
from .retry import new_operation_id
from .runtime import Metadata
from .scope import Scope

Write: TypeAlias = pb.PutRequest | pb.DeleteRequest | pb.WriteRequest | pb.TransactRequest


class _Call(Request[Any]):
    def __init__(self, scope: Scope, method: str, message: Any, *, is_write: bool) -> None:
        super().__init__(is_write=is_write, size_bytes=message.ByteSize())
        self._scope, self._method, self._message = scope, method, message

    def may_retry(self) -> bool:
        return self._scope.is_retry_safe(self.history)

    async def attempt(self, connection: Connection, timeout: float, metadata: Metadata) -> Any:
        if self.is_write:
            self._message.options.age_ms = self.history.begin_attempt(monotonic())
        return await connection.channel.call(self._method, self._message, timeout, metadata)


async def _call(scope: Scope, method: str, message: pb.GetRequest | Write, is_write: bool) -> Any:
    message.keyspace = scope.settings.keyspace
    scope.set_options(message.options)
    request = _Call(scope, method, message, is_write=is_write)
    plan = scope.plan(message.key, is_write=is_write)
    response = await scope.executor.run(
        request, plan, scope.deadline, is_local=scope.routes.is_local
    )
    scope.observe(message.key, response)
    return response


async def get(scope: Scope, key: bytes, sort: bytes) -> pb.GetResponse:
    """Reads an entry."""
    message = pb.GetRequest(key=key, sort=sort)
    message.options.min_version = scope.session_token(key)
    response: pb.GetResponse = await _call(scope, "Get", message, is_write=False)
    return response


async def write(scope: Scope, method: str, message: Write) -> pb.WriteResponse:
    """Sends a put, a delete or an atomic write, with one operation ID for all attempts."""
    message.options.operation = new_operation_id()
    response: pb.WriteResponse = await _call(scope, method, message, is_write=True)
    return response


async def transact(scope: Scope, message: pb.TransactRequest) -> pb.TransactResponse:
    """Runs a transaction. One that only has gets is a read."""
    is_write = any(not step.HasField("get") for step in message.steps)
    if is_write:
        message.options.operation = new_operation_id()
    else:
        message.min_version = scope.session_token(message.key)
    response: pb.TransactResponse = await _call(scope, "Transact", message, is_write)
    return response
