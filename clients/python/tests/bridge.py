"""Gives `AsyncClient` the interface of `Client`, so that one test covers both."""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from treering import AsyncClient, AsyncJsonView, AsyncLock

_loop = asyncio.new_event_loop()
threading.Thread(target=_loop.run_forever, daemon=True).start()


def _call(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    async def call() -> Any:
        result = function(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    result = asyncio.run_coroutine_threadsafe(call(), _loop).result()
    is_async = isinstance(result, (AsyncClient, AsyncJsonView, AsyncLock, AsyncIterator))
    return Bridge(result) if is_async else result


class Bridge:
    def __init__(self, target: Any) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        if callable(attribute):
            return lambda *args, **kwargs: _call(attribute, *args, **kwargs)
        return attribute

    def __enter__(self) -> Any:
        return _call(self._target.__aenter__)

    def __exit__(self, *error: object) -> None:
        _call(self._target.__aexit__, *error)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        try:
            return _call(self._target.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None
