"""The JSON encoding of values."""

import json
from typing import Any

from ._errors import DecodeError, InvalidRequestError


def to_json(value: Any) -> bytes:
    """Encodes an object as compact JSON in UTF-8, for any method that takes a value."""
    try:
        text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
        return text.encode()
    except (ValueError, RecursionError) as error:
        raise InvalidRequestError(f"the value cannot be encoded as JSON: {error}") from None


def from_json(data: bytes | None, key: object = None) -> Any:
    """Decodes a value, or returns None if there is none. An error names `key`."""
    try:
        return None if data is None else json.loads(data.decode())
    except (ValueError, RecursionError) as error:
        name = "the value" if key is None else f"the value of {key!r}"
        raise DecodeError(f"{name} is not JSON: {error}") from None
