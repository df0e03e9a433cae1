"""Checks that released nodes can join a cluster that the current version has founded.

They cannot decode the founder's log entry, and the tablets split only once they are upgraded.
"""

from pathlib import Path

from cluster import Cluster
from splits import expect, tablet_counts

from launcher import wait_until


def check(root: Path, old: Path, new: Path) -> None:
    with Cluster(root, old) as cluster:
        founder = cluster.add(program=new)
        cluster.output(founder, "put", "oak", "acorn")
        released = cluster.add(program=old)
        cluster.add(program=new)
        cluster.add(program=new)
        cluster.settle()
        expect("the value", cluster.output(released, "get", "oak").strip(), "acorn")
        expect("the tablets of a mixed cluster", tablet_counts(cluster, new), {"default": 8})
        released.stop()
        released.program = new
        released.start()
        wait_until(lambda: tablet_counts(cluster, new) == {"default": 16}, "the tablets split")
        expect("the value", cluster.output(released, "get", "oak").strip(), "acorn")
