"""Synthetic data of a cluster that is too large to run on one machine."""

import random
from typing import Any

Json = dict[str, Any]

NODE_COUNT = 100
TABLET_COUNT = 4096
STATES = {17: "down", 58: "down", 42: "degraded", 99: "draining"}


def node(number: int, rng: random.Random) -> Json:
    levels = [(rng.randrange(4), 60 << 20), (0, 0), (0, 0), (0, 0)]
    levels += [(rng.randrange(size, 2 * size), 64 << 20) for size in (8, 90, 1000)]
    report = {
        "version": "0.2.0",
        "uptime_s": rng.randrange(10**7),
        "disk_bytes": sum(files * size for files, size in levels),
        "disk_capacity_bytes": 200 << 30,
        "cpu_ratio": 0.97 if number == 64 else rng.uniform(0.3, 0.7),
        "requests_per_s": rng.randrange(20_000, 40_000),
        "p99_s": rng.uniform(0.002, 0.009),
        "hints_stored": rng.randrange(50_000),
        "hints_delivered": 0,
        "substitute_records": 0,
        "raft_leaders": 0,
        "repair_age_s": rng.randrange(900),
        "storage": {
            "levels": [{"files": files, "bytes": files * size} for files, size in levels],
            "memtable_bytes": rng.randrange(256 << 20),
            "debt_bytes": rng.randrange(1 << 30),
        },
    }
    state = STATES.get(number, "up")
    return {
        "id": number,
        "address": f"db{number}.example.com:4200",
        "datacenter": ["eu-west", "us-east", "us-west"][number % 3],
        "rack": f"rack{number // 3 % 3 + 1}",
        "weight": 100,
        "state": state,
        "down_s": 754 if state == "down" else None,
        "is_in_maintenance": number == 58,
        "is_voter": number <= 5,
        "replicas": rng.randrange(118, 128),
        "report": None if state == "down" else report,
    }


def enlarge(snapshot: Json) -> Json:
    """Returns `snapshot` with 100 nodes, some of which have problems."""
    rng = random.Random(1)
    problem = {
        "severity": "warning",
        "title": "Nodes 17 and 58 are down",
        "effects": ["Every tablet still has a majority of its replicas."],
        "reports": [],
        "remedies": [{"purpose": "Start node 17 again", "command": "systemctl restart treering"}],
    }
    changes = {"tablets": TABLET_COUNT, "factor": "3", "moves_left": 96, "moves_left_s": 840}
    decision = {"time_ms": 1_700_000_000_000, "kind": "shrink", "text": "CPU is at 31%"}
    autoscaler = {
        "mode": "on",
        "min_nodes": 3,
        "max_nodes": 120,
        "data_nodes": NODE_COUNT - 1,
        "step": "draining node 99",
        "history": [decision],
    }
    return snapshot | {
        "autoscaler": snapshot["autoscaler"] | autoscaler,
        "nodes": [node(number, rng) for number in range(1, NODE_COUNT + 1)],
        "keyspaces": [keyspace | changes for keyspace in snapshot["keyspaces"]],
        "problems": [problem],
    }


def ring() -> Json:
    """Returns a ring from which node 99 is draining."""
    rng = random.Random(2)
    segments = []
    for tablet in range(0, TABLET_COUNT, 8):
        replicas = rng.sample(range(1, NODE_COUNT), 3)
        moves_to = [NODE_COUNT if it == 99 else it for it in replicas] if 99 in replicas else []
        segment = {"id": tablet, "replicas": replicas, "moves_to": moves_to, "is_switched": False}
        segments.append(segment)
    return {"tablets": TABLET_COUNT, "segments": segments}
