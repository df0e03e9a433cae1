"""Views of a handle that read and write Python objects as JSON."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from . import _operations as operations
from ._arguments import Data, Duration, Key, to_items
from ._codec import from_json, to_json
from ._errors import InvalidRequestError
from ._handle import Handle
from ._iterators import blocking
from ._results import Receipt


class _View:
    def __init__(self, handle: Handle) -> None:
        self._handle = handle


async def get(self: _View, key: Data, *, sort: Data = b"", default: Any = None) -> Any:
    """Returns the object in an entry, or `default` if the entry does not exist."""
    entry = await operations.get(self._handle, key, sort=sort)
    return entry.json if entry else default


async def get_many(self: _View, keys: Iterable[Key], *, default: Any = None) -> list[Any]:
    """Returns the result of `get` for each key. See `Client.get_many`."""
    return [it.json if it else default for it in await operations.get_many(self._handle, keys)]


async def put(
    self: _View, key: Data, value: Any, *, sort: Data = b"", ttl: Duration | None = None
) -> Receipt:
    """Writes an object. See `Client.put`."""
    return await operations.put(self._handle, key, to_json(value), sort=sort, ttl=ttl)


async def put_many(
    self: _View,
    items: Mapping[Any, Any] | Iterable[tuple[Key, Any]],
    *,
    ttl: Duration | None = None,
) -> list[Receipt]:
    """Writes a mapping, or pairs of a key and an object. See `Client.put_many`."""
    encoded = [(key, to_json(value)) for key, value in to_items(items)]
    return await operations.put_many(self._handle, encoded, ttl=ttl)


async def update(
    self: _View,
    key: Data,
    function: Callable[[Any], Any],
    *,
    sort: Data = b"",
    ttl: Duration | None = None,
    keep_ttl: bool = False,
) -> Any:
    """Replaces an object with `function(object)`, and returns that. See `Client.update`.

    None means no value, so a function that returns None deletes the entry.

    Raises:
        InvalidRequestError: `function` changed its argument and returned None. Nothing was written.
    """

    def apply(data: bytes | None) -> bytes | None:
        value = from_json(data, (key, sort) if sort else key)
        if (result := function(value)) is not None:
            return to_json(result)
        # `!=` would miss a change from 1 to True.
        if repr(value) != repr(from_json(data)):
            raise InvalidRequestError(
                "the function changed its argument and returned None, which would delete the "
                "entry; return the new value"
            )
        return None

    data = await operations.update(self._handle, key, apply, sort=sort, ttl=ttl, keep_ttl=keep_ttl)
    return from_json(data)


class JsonView(_View):
    """The result of `Client.json`. Reading a value that is not JSON raises `DecodeError`."""

    get = blocking(get)
    get_many = blocking(get_many)
    put = blocking(put)
    put_many = blocking(put_many)
    update = blocking(update)


class AsyncJsonView(_View):
    """`JsonView` for asyncio."""

    get = get
    get_many = get_many
    put = put
    put_many = put_many
    update = update
