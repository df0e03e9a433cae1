"""Checks that released nodes can join a cluster that the current version has founded.

They cannot decode the founder's log entry, and the tablets split only once they are upgraded.
"""

from pathlib import Path

from cluster import Cluster, wait_until
from splits import expect, tablet_counts


def check(root: Path, old: Path, new: Path) -> None:
    root.mkdir()
    cluster = Cluster(root, old)
    try:
        founder = cluster.add(new)
        cluster.output(founder, "put", "oak", "acorn")
        released = cluster.add(old)
        cluster.add(new)
        cluster.add(new)
        cluster.settle()
        expect("the value", cluster.output(released, "get", "oak").strip(), "acorn")
        expect("the tablets of a mixed cluster", tablet_counts(cluster, new), {"default": 8})
        released.stop()
        released.binary = new
        released.start()
        wait_until("the tablets split", lambda: tablet_counts(cluster, new) == {"default": 16})
        expect("the value", cluster.output(released, "get", "oak").strip(), "acorn")
    finally:
        cluster.kill()
