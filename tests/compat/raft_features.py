"""Checks that the raft features of 0.3.0 work exactly while no node is older."""

import json
from pathlib import Path

from cluster import CheckError, Cluster, expect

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
    """Waits until the leader has raised the cluster version to 3."""

    def is_enabled() -> bool:
        statuses = (cluster.output(it, "status", "--json", program=cli) for it in cluster.nodes)
        return all(json.loads(status)["has_extended_raft"] for status in statuses)

    wait_until(is_enabled, "the new features are enabled")


def check_available(cluster: Cluster, cli: Path, keyspace: str | None) -> None:
    """Uses each feature through each node, and finds the transactions in the change streams."""
    first, names = cluster.nodes[0], list(filter(None, ["streamed", keyspace]))
    for line, text in commands(keyspace):
        cluster.output(first, *line.split(), program=cli, stdin=text)
    for name in names:
        count = int(cluster.run(first, "get", "-k", name, KEYS[0]).stdout or 0)
        for number, node in enumerate(cluster.nodes, count + 1):
            cluster.output(node, "transaction", "-k", name, program=cli, stdin=TRANSFER)
            lines = cluster.output(node, "changes", "-k", name, "--json", program=cli).splitlines()
            found = [(it["key"], it["value"]) for it in map(json.loads, lines) if it["key"] in KEYS]
            expected = [(key, str(it + 1)) for key in KEYS for it in range(number)]
            expect(f"the change stream of {name}", sorted(found), sorted(expected))
    cluster.change(first, "keyspace", "drop", "streamed")


def check_join_refused(cluster: Cluster, old: Path) -> None:
    try:
        cluster.add(program=old)
    except ChildProcessError as error:
        if "upgrade that node" not in str(error):
            raise
    else:
        raise CheckError("a released node joined a cluster whose version it lacks")
