"""Checks that the raft features which 0.2.0 lacks start only once every node is upgraded."""

import json
from pathlib import Path

from cluster import CheckError, Cluster

from launcher import wait_until

KEYS = [f"transacted{number}" for number in range(20)]
TRANSFER = json.dumps({"then": [{"key": key, "increment": ""} for key in KEYS]})
RANGE = json.dumps({"if": [{"at_least": 0}]})
TOUCH = json.dumps({"then": [{"touch": "", "ttl": 60}]})
CREATE = "keyspace create streamed --engine raft --tablets 4 --keep-changes 1h"


def commands(keyspace: str | None) -> list[tuple[str, str]]:
    """Returns a command and its input for each feature. `keyspace` is an existing raft keyspace."""
    on_existing = [
        (f"keyspace keep-changes {keyspace} 1h", ""),
        (f"transaction -k {keyspace} absent", RANGE),
        (f"transaction -k {keyspace} absent", TOUCH),
        (f"transaction -k {keyspace}", TRANSFER),
    ]
    return [(CREATE, ""), *(on_existing if keyspace else [])]


def check_refused(cluster: Cluster, cli: Path, keyspace: str | None) -> None:
    """Requires each running node to refuse each feature and splits, and to name the version."""
    splits = [(f"keyspace set-tablets {it} 512", "") for it in ("default", keyspace) if it]
    for node in (it for it in cluster.nodes if it.process):
        for line, text in [*commands(keyspace), *splits]:
            result = cluster.run(node, *line.split(), program=cli, stdin=text)
            if not result.returncode or "later than 0.2.0" not in result.stderr:
                raise CheckError(f"node {node.id} did not refuse `{line}`: {result.stderr}")


def await_enabled(cluster: Cluster, cli: Path) -> None:
    """Waits until the leader has enabled the features for the existing raft keyspaces."""

    def is_enabled() -> bool:
        statuses = (cluster.output(it, "status", "--json", program=cli) for it in cluster.nodes)
        return all(json.loads(status)["has_extended_raft"] for status in statuses)

    wait_until(is_enabled, "the new features are enabled")


def check_available(cluster: Cluster, cli: Path, keyspace: str | None) -> None:
    """Uses each feature, and finds a transaction in the change streams."""
    node = cluster.nodes[0]
    for line, text in [*commands(keyspace), ("transaction -k streamed", TRANSFER)]:
        cluster.output(node, *line.split(), program=cli, stdin=text)
    for name in filter(None, ["streamed", keyspace]):
        lines = cluster.output(node, "changes", "-k", name, "--json", program=cli).splitlines()
        found = [(it["key"], it["value"]) for it in map(json.loads, lines) if it["key"] in KEYS]
        if sorted(found) != sorted((key, "1") for key in KEYS):
            raise CheckError(f"the change stream of {name} has {found}")


def check_join_refused(cluster: Cluster, old: Path) -> None:
    try:
        cluster.add(program=old)
    except ChildProcessError as error:
        if "upgrade that node" not in str(error):
            raise
    else:
        raise CheckError("a released node joined after the new features were enabled")
