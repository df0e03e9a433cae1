"""Checks that released nodes can join a cluster that the current version has founded.

Nodes before 0.3.0 cannot decode the founder's log entry, and the tablets split only once they are
upgraded.
"""

from pathlib import Path

from cluster import Cluster, expect
from splits import tablet_counts

from launcher import wait_until


def check(root: Path, release: str, old: Path, new: Path) -> None:
    def has_split() -> bool:
        return tablet_counts(cluster, new) == {"default": 16}

    with Cluster(root, release, old) as cluster:
        founder = cluster.add(program=new)
        cluster.output(founder, "put", "oak", "acorn")
        released = cluster.add(program=old)
        cluster.add(program=new)
        cluster.add(program=new)
        cluster.settle()
        expect("the value", cluster.output(released, "get", "oak").strip(), "acorn")
        if cluster.is_extended:
            wait_until(has_split, "the tablets of a mixed cluster split")
        else:
            expect("the tablets of a mixed cluster", tablet_counts(cluster, new), {"default": 8})
        released.stop()
        released.program = new
        released.start()
        wait_until(has_split, "the tablets split")
        expect("the value", cluster.output(released, "get", "oak").strip(), "acorn")
