"""Makes gRPC cooperate with gevent, if the application has patched the standard library.

The threads of gRPC are then greenlets. Unless they wait in gevent's pool of native threads, the
first one that waits stops all others, and with them every timeout.
"""

import functools
import importlib
import sys
import weakref

_channels: weakref.WeakSet[object] = weakref.WeakSet()


def prepare(channel: object) -> bool:
    """Prepares for a new channel. Returns true if threads are greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return False
    _channels.add(channel)
    # Each channel with a call in flight occupies one native thread.
    threads = sys.modules["gevent"].get_hub().threadpool
    threads.maxsize = max(threads.maxsize, _initialize() + len(_channels))
    return True


@functools.cache
def _initialize() -> int:
    """Returns the number of native threads that the application has for itself."""
    importlib.import_module("grpc.experimental.gevent").init_gevent()
    return int(sys.modules["gevent"].get_hub().threadpool.maxsize)
