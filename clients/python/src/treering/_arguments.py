"""Validates arguments and converts them to the types of the protocol."""

import enum
import math
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, TypeAlias, TypeVar

from ._errors import InvalidRequestError

T = TypeVar("T")
U = TypeVar("U")

Data: TypeAlias = str | bytes | bytearray | memoryview
"""A key or value. Text is encoded as UTF-8."""

Key: TypeAlias = Data | tuple[Data, Data]
"""An entry in a batch: a partition key, or a partition key and a sort key."""

Resolver: TypeAlias = Callable[[list[bytes]], Data]
"""Merges two or more siblings, given newest first, into one value."""

Duration: TypeAlias = float | timedelta
"""A number of seconds, or a timedelta."""

DEFAULT_PORT = 4200
UINT64_MAX = 2**64 - 1
# Longer timeouts overflow the timers of gRPC and of the threading module on some platforms.
_TIMEOUT_MAX_S = 30 * 86400.0
_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]+)(?::([0-9]{1,5}))?")


class Level(enum.Enum):
    """A consistency level: the replicas that must acknowledge a write or respond to a read."""

    ANY = "any"
    ONE = "one"
    TWO = "two"
    QUORUM = "quorum"
    LOCAL_QUORUM = "local_quorum"
    EACH_QUORUM = "each_quorum"
    ALL = "all"
    LINEARIZABLE = "linearizable"


LevelLike: TypeAlias = Level | str | int
"""A level, its name, or a number of replicas."""


def to_bytes(data: Data, name: str) -> bytes:
    """Converts a key or value."""
    if isinstance(data, str):
        try:
            return data.encode()
        except UnicodeEncodeError as error:
            raise InvalidRequestError(f"{name} cannot be encoded: {error}; pass bytes") from None
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"{name} must be str or bytes, not {type(data).__name__}")


def to_key(key: Data) -> bytes:
    """Converts a partition key."""
    converted = to_bytes(key, "key")
    if not converted:
        raise InvalidRequestError("key must not be empty")
    return converted


def to_key_pair(key: Key) -> tuple[bytes, bytes]:
    """Returns the partition key and the sort key."""
    if not isinstance(key, tuple):
        return to_key(key), b""
    if len(key) != 2:
        raise TypeError(f"a key tuple must be (key, sort), but has {len(key)} items")
    return to_key(key[0]), to_bytes(key[1], "sort")


def to_pair(pair: tuple[T, U], name: str, form: str) -> tuple[T, U]:
    """Unpacks a pair. It rejects a string, whose 2 characters would unpack too."""
    if isinstance(pair, (str, bytes, bytearray, memoryview)) or not isinstance(pair, Iterable):
        raise TypeError(f"{name} must be {form}, not {type(pair).__name__}")
    pair = tuple(pair)  # type: ignore[assignment]
    if len(pair) != 2:
        raise TypeError(f"{name} must be {form}, but has {len(pair)} items")
    return pair


def to_items(items: Mapping[Any, T] | Iterable[tuple[Key, T]]) -> list[tuple[Key, T]]:
    """Converts a mapping, or pairs of a key and a value."""
    check_collection(items, "items")
    pairs = items.items() if isinstance(items, Mapping) else items
    return [to_pair(pair, "an item", "(key, value)") for pair in pairs]


def to_opaque(data: bytes | None, name: str) -> bytes | None:
    """Converts a context or a cursor."""
    if data is not None and not isinstance(data, (bytes, bytearray, memoryview)):
        raise TypeError(
            f"{name} must be the bytes of a result's .{name}, not {type(data).__name__}"
        )
    return None if data is None else bytes(data)


def to_integer(number: int, name: str, low: int = 0, high: int = UINT64_MAX) -> int:
    """Checks that `number` is an integer from `low` to `high`."""
    if not isinstance(number, int) or isinstance(number, bool):
        raise TypeError(f"{name} must be an int, not {type(number).__name__}")
    if not low <= number <= high:
        raise InvalidRequestError(f"{name} must be from {low} to {high}, not {number}")
    return number


def to_seconds(duration: Duration, name: str, *, may_be_zero: bool = False) -> float:
    """Converts a positive duration."""
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(seconds, (int, float)) or isinstance(seconds, bool):
        raise TypeError(f"{name} must be seconds or a timedelta, not {type(seconds).__name__}")
    if not (seconds > 0 or (may_be_zero and seconds == 0)):
        raise InvalidRequestError(f"{name} must be a positive number of seconds, not {seconds}")
    return seconds


def to_timeout(timeout: Duration) -> float:
    """Converts a timeout to seconds."""
    return min(to_seconds(timeout, "timeout"), _TIMEOUT_MAX_S)


def to_wait(wait: Duration | None, name: str) -> float:
    """Converts a time to wait, which may be 0. None means no limit."""
    return math.inf if wait is None else to_seconds(wait, name, may_be_zero=True)


def to_ttl_ms(ttl: Duration | None) -> int:
    """Converts a time to live. It rounds up, because 0 means that the value does not expire."""
    return 0 if ttl is None else math.ceil(min(to_seconds(ttl, "ttl") * 1000, UINT64_MAX))


def to_level(level: LevelLike) -> Level | int:
    """Converts a level or its name, and checks a number of replicas."""
    if isinstance(level, Level):
        return level
    if not isinstance(level, str):
        return Level.ONE if to_integer(level, "level", 1, 255) == 1 else level
    try:
        return Level(level.lower().replace("-", "_"))
    except ValueError:
        names = ", ".join(known.value for known in Level)
        raise InvalidRequestError(f"unknown level {level!r}; the levels are {names}") from None


def to_name(text: str, name: str) -> str:
    """Checks the name of a keyspace or datacenter."""
    if not isinstance(text, str):
        raise TypeError(f"{name} must be a str, not {type(text).__name__}")
    if not text:
        raise InvalidRequestError(f"{name} must not be empty")
    return text


def to_token(token: str) -> str:
    """Checks an access token, and strips the newline that a token file usually ends with."""
    token = to_name(token, "token").strip()
    if not re.fullmatch(r"[!-~]+", token):
        raise InvalidRequestError("token must be printable ASCII without spaces")
    return token


def to_addresses(nodes: str | Iterable[str]) -> list[str]:
    """Converts contact points to distinct HOST:PORT strings."""
    addresses = []
    for node in nodes.split(",") if isinstance(nodes, str) else nodes:
        if not isinstance(node, str):
            raise TypeError(f'a node must be a str such as "db1:4200", not {type(node).__name__}')
        match = _ADDRESS.fullmatch(node.strip())
        port = int(match[2] or DEFAULT_PORT) if match else 0
        if not match or not 0 < port < 65536:
            raise InvalidRequestError(f"invalid node address {node!r}; expected HOST:PORT")
        addresses.append(f"{match[1]}:{port}")
    if not addresses:
        raise InvalidRequestError("nodes is empty; specify at least one HOST:PORT")
    return list(dict.fromkeys(addresses))


def check_collection(items: object, name: str) -> None:
    """Rejects a string where a collection is expected, because a string is iterable too."""
    if isinstance(items, (str, bytes, bytearray, memoryview)):
        raise TypeError(f"{name} must be a collection such as a list, not {type(items).__name__}")
