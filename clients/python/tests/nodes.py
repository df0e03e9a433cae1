"""What the tests do to nodes, beyond starting them."""

import contextlib
import re
import signal
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from launcher import Node, Server

# Long enough for a heavily loaded machine. No passing test waits for it.
TIMEOUT = 120.0
# It never starts, so its address refuses connections.
DEAD_SERVER = Server(Path("dead"))


@contextlib.contextmanager
def frozen(node: Node) -> Iterator[None]:
    node.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.send_signal(signal.SIGCONT)


def call_count(node: Node, method: str) -> int:
    """Returns the number of calls that clients have made to `node`."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{node.address}/metrics") as page:
        text = page.read().decode()
    pattern = rf'^treering_call_seconds_count{{method="{method}".*}} (\d+)$'
    return sum(map(int, re.findall(pattern, text, re.MULTILINE)))
