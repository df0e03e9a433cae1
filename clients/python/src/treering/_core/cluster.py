"""The state that all handles of a client share: nodes, routing tables and timestamps."""

import threading
from collections.abc import Sequence
from time import monotonic

from .._errors import KeyspaceNotFoundError, TreeringError
from .._proto import kv_pb2 as pb
from .attempt import Attempt, Request
from .barriers import Barriers
from .executor import Executor
from .nodes import Node, Plan
from .retry import ATTEMPT_TIMEOUT_S, Deadline
from .routes import Routes
from .runtime import Runtime

# A stale route costs an extra hop, not an error.
_ROUTES_TTL_S = 10.0


class KeyspaceState:
    """The routing table of a keyspace, and the largest timestamp received from it."""

    def __init__(self, routes: Routes) -> None:
        self.routes = routes
        self.latest_timestamp = 0
        self._refresh_at = monotonic() + _ROUTES_TTL_S
        self._lock = threading.Lock()

    def observe_timestamp(self, timestamp: int) -> None:
        """Orders the client's later writes after `timestamp`."""
        if timestamp > self.latest_timestamp:
            with self._lock:
                self.latest_timestamp = max(self.latest_timestamp, timestamp)

    def claim_refresh(self, now: float) -> bool:
        """Returns true for one caller once the table is stale. The others use it meanwhile."""
        if now < self._refresh_at:
            return False
        with self._lock:
            is_stale = now >= self._refresh_at
            self._refresh_at = now + _ROUTES_TTL_S
            return is_stale


class Cluster:
    """Discovers the nodes and caches the routing tables. It is thread-safe."""

    def __init__(
        self,
        runtime: Runtime,
        addresses: Sequence[str],
        *,
        token: str | None,
        datacenter: str | None,
        discovery: bool,
    ) -> None:
        metadata = () if token is None else (("authorization", f"Bearer {token}"),)
        self.executor = Executor(runtime, metadata)
        self.barriers = Barriers(self.executor.slots)
        self.contact_points = [Node(address) for address in addresses]
        self.keyspaces: dict[str, KeyspaceState] = {}
        self._nodes = {node.address: node for node in self.contact_points}
        self.executor.has_several_nodes = len(self._nodes) > 1
        self._datacenter = datacenter
        self._discovery = discovery
        self._id: int | None = None
        self._any_node: Plan = [self.contact_points]
        self._lock = threading.Lock()

    async def keyspace(self, name: str, deadline: Deadline) -> KeyspaceState:
        """Returns the state of a keyspace, and fetches its routes if they are missing or stale."""
        state, now = self.keyspaces.get(name), monotonic()
        if state is None:
            budget = deadline.remaining()
            state = await self.look_up(name, deadline, is_refresh=False)
            if self.executor.slots.has_queue:
                # The first lookups of a burst have waited while the event loop started the rest.
                deadline.postpone(monotonic() + budget)
            return state
        if state.claim_refresh(now):
            try:
                budget = min(deadline.remaining() / 4, ATTEMPT_TIMEOUT_S)
                await self.look_up(name, Deadline(budget), is_refresh=True)
            except KeyspaceNotFoundError:
                self.keyspaces.pop(name, None)
                raise
            except TreeringError:
                # The old table still works, and the operation reports any lasting error itself.
                pass
        return state

    async def look_up(self, name: str, deadline: Deadline, *, is_refresh: bool) -> KeyspaceState:
        """Fetches the routing table of a keyspace."""
        return await self.executor.run(_Lookup(self, name, is_refresh), self._any_node, deadline)

    def install(self, name: str, response: pb.RouteResponse) -> KeyspaceState:
        """Caches a routing table, and forgets the nodes that have left."""
        with self._lock:
            addresses = response.addresses if self._discovery else {}
            nodes = {id_: self._nodes.get(it) or Node(it) for id_, it in addresses.items()}
            routes = Routes(response, nodes, self.contact_points, self._datacenter)
            if self._id is None:
                routes.check_datacenter()
                # Another cluster may later take over an address. Its nodes reject this header.
                self._id = response.cluster
                header = ("treering-cluster", str(self._id))
                self.executor.metadata = (*self.executor.metadata, header)
            self._nodes = {node.address: node for node in (*self.contact_points, *nodes.values())}
            self._any_node = routes.any_node()
            self.executor.has_several_nodes = len(self._nodes) > 1
            self.executor.pool.retain(self._nodes)
            state = self.keyspaces.setdefault(name, KeyspaceState(routes))
            state.routes = routes
            return state


class _Lookup(Request[KeyspaceState]):
    def __init__(self, cluster: Cluster, name: str, is_refresh: bool) -> None:
        super().__init__("Route", is_write=False)
        self.is_urgent = is_refresh
        self._cluster, self._name, self._is_refresh = cluster, name, is_refresh

    def cached_result(self) -> KeyspaceState | None:
        return None if self._is_refresh else self._cluster.keyspaces.get(self._name)

    def prepare(self, timeout: float) -> pb.RouteRequest:
        return pb.RouteRequest(keyspace=self._name, knows_splits=True)

    def accept(self, attempt: Attempt, response: pb.RouteResponse) -> KeyspaceState:
        return self._cluster.install(self._name, response)
