"""The Python client for Treering, a distributed key-value database.

    from treering import Client

    with Client("127.0.0.1:4200") as client:
        client.put("oak", "600 years")
        print(client.get("oak").value)

`AsyncClient` has the same methods for asyncio.
"""

from ._arguments import Data, Key, Level, Resolver
from ._async_client import AsyncClient, AsyncScan, AsyncWatch
from ._client import Client, Scan, Watch
from ._errors import (
    AuthenticationError,
    BatchError,
    ClientClosedError,
    ConditionFailedError,
    CounterOverflowError,
    InvalidRequestError,
    KeyspaceNotFoundError,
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
from ._results import Change, Committed, Entry, Page, Receipt, Value
from ._writes import Delete, Put, Transaction

__version__ = "0.3.0"

__all__ = [
    "AsyncClient",
    "AsyncScan",
    "AsyncWatch",
    "AuthenticationError",
    "BatchError",
    "Change",
    "Client",
    "ClientClosedError",
    "Committed",
    "ConditionFailedError",
    "CounterOverflowError",
    "Data",
    "Delete",
    "Entry",
    "InvalidRequestError",
    "Key",
    "KeyspaceNotFoundError",
    "Level",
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
]

# Tracebacks and pickles then show the public names.
for _name in __all__:
    if _name.endswith("Error"):
        globals()[_name].__module__ = __name__
