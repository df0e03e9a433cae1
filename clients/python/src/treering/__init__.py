"""The Python client for Treering, a distributed key-value database.

    from treering import Client

    with Client("127.0.0.1:4200") as client:
        client.put("oak", "600 years")
        print(client.get("oak").value)

`AsyncClient` has the same methods for asyncio.
"""

from ._arguments import Data, Key, Level, Resolver
from ._async_client import AsyncChangeStream, AsyncClient, AsyncScan, AsyncWatch
from ._client import ChangeStream, Client, Scan, Watch
from ._codec import to_json
from ._errors import (
    AuthenticationError,
    BatchError,
    ChangesGapError,
    ClientClosedError,
    ConditionFailedError,
    ConflictError,
    CounterOverflowError,
    DecodeError,
    GuardFailedError,
    InvalidRequestError,
    KeyspaceNotFoundError,
    LockLostError,
    LockTimeoutError,
    NoSpaceError,
    NotACounterError,
    OverloadedError,
    PermissionDeniedError,
    TimedOutError,
    TooManySiblingsError,
    TreeringError,
    UnavailableError,
    UnknownOutcomeError,
    UnreachableError,
    UnresolvedSiblingsError,
    UnsupportedError,
    WatchGapError,
)
from ._json import AsyncJsonView, JsonView
from ._locks import AsyncLock, Lock
from ._results import Change, Committed, Entry, KeyspaceChange, Page, Receipt, Value
from ._writes import Delete, Put, Transaction

__version__ = "0.4.0"

__all__ = [
    "AsyncChangeStream",
    "AsyncClient",
    "AsyncJsonView",
    "AsyncLock",
    "AsyncScan",
    "AsyncWatch",
    "AuthenticationError",
    "BatchError",
    "Change",
    "ChangeStream",
    "ChangesGapError",
    "Client",
    "ClientClosedError",
    "Committed",
    "ConditionFailedError",
    "ConflictError",
    "CounterOverflowError",
    "Data",
    "DecodeError",
    "Delete",
    "Entry",
    "GuardFailedError",
    "InvalidRequestError",
    "JsonView",
    "Key",
    "KeyspaceChange",
    "KeyspaceNotFoundError",
    "Level",
    "Lock",
    "LockLostError",
    "LockTimeoutError",
    "NoSpaceError",
    "NotACounterError",
    "OverloadedError",
    "Page",
    "PermissionDeniedError",
    "Put",
    "Receipt",
    "Resolver",
    "Scan",
    "TimedOutError",
    "TooManySiblingsError",
    "Transaction",
    "TreeringError",
    "UnavailableError",
    "UnknownOutcomeError",
    "UnreachableError",
    "UnresolvedSiblingsError",
    "UnsupportedError",
    "Value",
    "Watch",
    "WatchGapError",
    "to_json",
]

# Tracebacks and pickles then show the public names.
for _name in __all__:
    if _name.endswith("Error"):
        globals()[_name].__module__ = __name__
