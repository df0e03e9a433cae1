"""The settings of a handle, and their application to one operation."""

import threading
from collections.abc import Iterable
from dataclasses import dataclass
from time import monotonic
from typing import Any

from .._arguments import Level, Resolver
from .._proto import kv_pb2 as pb
from .cluster import Cluster, KeyspaceState
from .nodes import Plan
from .retry import Deadline, History
from .routes import tablet_of

_LEVELS = {level: pb.Level.Value(f"LEVEL_{level.name}") for level in Level}


class Session:
    """The largest version that a session has seen of each tablet. It is thread-safe."""

    def __init__(self) -> None:
        # For each keyspace, the largest tablet count so far, and the tokens of those tablets. A
        # response in flight or a lagging node can have an earlier count.
        self._keyspaces: dict[str, tuple[int, dict[int, int]]] = {}
        self._lock = threading.Lock()

    def token(self, keyspace: str, tablet_count: int, key: bytes) -> int:
        """Returns the version that a read of a partition must have reached."""
        with self._lock:
            count, tokens = self._tokens(keyspace, tablet_count)
            return tokens.get(tablet_of(key, count), 0)

    def observe(self, keyspace: str, tablet_count: int, key: bytes, version: int) -> None:
        """Raises the token of a partition's tablet."""
        with self._lock:
            count, tokens = self._tokens(keyspace, tablet_count)
            tablet = tablet_of(key, count)
            tokens[tablet] = max(tokens.get(tablet, 0), version)

    def _tokens(self, keyspace: str, tablet_count: int) -> tuple[int, dict[int, int]]:
        """Returns a keyspace's entry. After a split, it copies each token to the new tablets."""
        count, tokens = self._keyspaces.setdefault(keyspace, (1, {}))
        if tablet_count > count:
            factor = tablet_count // count
            copies = {old * factor + it: tokens[old] for old in tokens for it in range(factor)}
            self._keyspaces[keyspace] = tablet_count, copies
        return self._keyspaces[keyspace]


@dataclass(frozen=True, slots=True)
class Settings:
    """The cluster, the keyspace and the options that an operation uses."""

    cluster: Cluster
    keyspace: str
    level: Level | int
    timeout: float
    resolver: Resolver | None
    sloppy: bool | None = None
    synced: bool = True
    session: Session | None = None
    # True for the timeout of a single call, which always includes the wait for a slot.
    is_timeout_fixed: bool = False
    is_urgent: bool = False

    def start_timeout(self) -> Deadline:
        """Returns the deadline of an operation that starts now."""
        return Deadline(self.timeout, is_fixed=self.is_timeout_fixed)

    async def enter(self, deadline: Deadline | None = None) -> "Scope":
        """Starts an operation and its timeout, or continues one that has a deadline."""
        self.cluster.executor.check_open()
        deadline = deadline or self.start_timeout()
        return Scope(self, await self.cluster.keyspace(self.keyspace, deadline), deadline)


class Scope:
    """One operation's view of its keyspace."""

    __slots__ = ("_state", "deadline", "executor", "routes", "settings")

    def __init__(self, settings: Settings, state: KeyspaceState, deadline: Deadline) -> None:
        self.settings = settings
        self.executor = settings.cluster.executor
        self.routes = state.routes
        self.deadline = deadline
        self._state = state

    async def wait_for_watches(self, keys: Iterable[bytes]) -> None:
        """Waits until the client's watches of these partitions have started."""
        if barriers := self.settings.cluster.barriers:
            await barriers.wait(self.settings.keyspace, keys, self.deadline)

    def plan(self, key: bytes, *, is_write: bool) -> Plan:
        """Returns the nodes for a partition, or for the whole keyspace if `key` is empty."""
        level, tablet = self.settings.level, self.routes.tablet_of(key) if key else None
        if tablet is not None and not self.routes.is_local:
            # The unused replicas are checked too. When a majority fails, the survivors become
            # impaired, and the client must not leave them for nodes that are down.
            now = monotonic()
            for node in self.routes.replicas(tablet):
                self.executor.check_if_due(node, now)
        return self.routes.plan(
            tablet,
            needs_leader=self.routes.is_raft and (is_write or level is not Level.ONE),
            must_be_local=level is Level.LOCAL_QUORUM,
        )

    def is_retry_safe(self, history: History) -> bool:
        """Returns false if a retry could apply a write twice. `local` ignores operation IDs."""
        return not (history.may_be_applied and self.routes.is_local)

    def set_options(self, options: pb.ReadOptions | pb.WriteOptions) -> None:
        """Fills in the level, the quorum mode and, for a write, its durability and order."""
        settings = self.settings
        if isinstance(settings.level, Level):
            options.level = _LEVELS[settings.level]  # type: ignore[assignment]
        else:
            options.replicas = settings.level
        if settings.sloppy is not None:
            options.sloppy, options.strict = settings.sloppy, not settings.sloppy
        if isinstance(options, pb.WriteOptions):
            options.unsynced, options.after = not settings.synced, self._state.latest_timestamp

    def session_token(self, key: bytes) -> int:
        """Returns `min_version` for a read of a partition. The leader needs none."""
        session = self.settings.session
        if session is None or not key or self.settings.level is not Level.ONE:
            return 0
        return session.token(self.settings.keyspace, self.routes.tablet_count, key)

    def observe(self, key: bytes, response: Any) -> None:
        """Orders later operations after a response for the partition `key`."""
        self._state.observe_timestamp(getattr(response, "time", 0))
        if self.settings.session is not None:
            version = getattr(response, "tablet_version", 0) or getattr(response, "version", 0)
            self.observe_version(key, version)

    def observe_version(self, key: bytes, version: int) -> None:
        """Extends the session, if there is one."""
        if self.settings.session is not None and key and version:
            count = self.routes.tablet_count
            self.settings.session.observe(self.settings.keyspace, count, key, version)
