"""The routing table, which maps a partition key to the nodes that should serve it."""

from collections.abc import Mapping, Sequence

import xxhash

from .._errors import InvalidRequestError, UnavailableError, UnsupportedError
from .._proto import kv_pb2 as pb
from .nodes import Health, Node, Plan


def tablet_of(key: bytes, tablet_count: int) -> int:
    """Returns a key's tablet. The tablets divide the range of XXH3 tokens equally."""
    return xxhash.xxh3_64_intdigest(key) * tablet_count >> 64


class Routes:
    """The routing table of one keyspace.

    `nodes` has the nodes by ID, and is empty if the client uses only its contact points. Those
    are otherwise the last resort, for nodes whose own addresses are unreachable from the client.
    """

    def __init__(
        self,
        response: pb.RouteResponse,
        nodes: Mapping[int, Node],
        contact_points: Sequence[Node],
        datacenter: str | None,
    ) -> None:
        self.is_raft = response.is_raft
        self.is_local = response.is_local
        # Version 0.1.0, which reports no datacenters, ignores `WriteRequest.expires_ms`.
        self.accepts_expiry_times = bool(response.datacenters)
        self._tablets = response.tablets
        self.tablet_count = len(response.tablets)
        self._nodes = nodes
        self._contact_points = contact_points
        self._datacenter = datacenter
        datacenters = {id_: response.datacenters.get(id_) for id_ in nodes}
        self._datacenters = sorted({name for name in datacenters.values() if name})
        self._all = sorted(nodes.values(), key=lambda node: node.rank)
        self._local_set = {nodes[id_] for id_ in nodes if datacenter in (None, datacenters[id_])}
        self._local = [node for node in self._all if node in self._local_set]
        # Filled on demand, because there can be 65,536 tablets.
        self._replicas: dict[int, tuple[list[Node], list[Node]]] = {}

    def tablet_of(self, key: bytes) -> int:
        """Returns a key's tablet."""
        return tablet_of(key, self.tablet_count)

    def replicas(self, tablet: int) -> list[Node]:
        """Returns the replicas of a tablet."""
        return self._replicas_of(tablet)[0]

    def check_datacenter(self) -> None:
        """Raises an error if the client's datacenter is not one of the cluster's."""
        if self._datacenters and not self._local:
            raise InvalidRequestError(
                f"the cluster has no datacenter {self._datacenter!r}; it has {self._datacenters}"
            )

    def any_node(self) -> Plan:
        """Returns the plan for a request without a key."""
        return self._local, self._all, self._contact_points

    def plan(self, tablet: int | None, *, needs_leader: bool, must_be_local: bool) -> Plan:
        """Returns the plan for a request to a tablet, or to the whole keyspace."""
        if self.is_local:
            # Each node has its own entries, so clients must agree on the node.
            return (self._contact_points,)
        replicas, local_replicas = ([], []) if tablet is None else self._replicas_of(tablet)
        if must_be_local and self._nodes and not self.is_raft:
            if self._datacenter is not None:
                return local_replicas, self._require_local()
            if len(self._datacenters) > 1:
                raise InvalidRequestError(
                    "LOCAL_QUORUM requires the client's datacenter; pass one of "
                    f"{self._datacenters} to the client as datacenter="
                )
        if replicas and min([node.health for node in replicas]) is Health.IMPAIRED:
            # Other nodes could only forward to an impaired replica, which may be cut off from them.
            return (replicas,) if needs_leader else (local_replicas, replicas)
        if needs_leader:
            return replicas, *self.any_node()
        return local_replicas, self._local, replicas, self._all, self._contact_points

    def _require_local(self) -> list[Node]:
        if not self._datacenters:
            raise UnsupportedError("the nodes do not report their datacenters; upgrade them")
        if not self._local:
            raise UnavailableError(f"the datacenter {self._datacenter!r} has no nodes")
        return self._local

    def _replicas_of(self, tablet: int) -> tuple[list[Node], list[Node]]:
        """Returns all replicas with the leader first, and the local ones by rank."""
        found = self._replicas.get(tablet)
        if found is None:
            members = self._tablets[tablet].members if self.tablet_count else ()
            replicas = [self._nodes[id_] for id_ in members if id_ in self._nodes]
            local = sorted(self._local_set.intersection(replicas), key=lambda node: node.rank)
            found = self._replicas[tablet] = replicas, local
        return found
