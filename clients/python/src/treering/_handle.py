"""The configuration of both clients, and the handles that derive from it."""

import abc
import copy
import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

from ._arguments import (
    Duration,
    Level,
    LevelLike,
    Resolver,
    to_addresses,
    to_level,
    to_name,
    to_timeout,
    to_token,
)
from ._core.cluster import Cluster
from ._core.runtime import Runtime
from ._core.scope import Session, Settings
from ._io.common import Dialer, FilePath

H = TypeVar("H", bound="Handle")


class Handle(abc.ABC):
    """The base of `Client` and `AsyncClient`."""

    def __init__(
        self,
        nodes: str | Iterable[str] = "127.0.0.1:4200",
        *,
        keyspace: str = "default",
        level: LevelLike = Level.QUORUM,
        timeout: Duration = 5.0,
        resolver: Resolver | None = None,
        datacenter: str | None = None,
        token: str | None = None,
        ca: FilePath | None = None,
        certificate: FilePath | None = None,
        key_file: FilePath | None = None,
        discovery: bool = True,
        grpc_options: Mapping[str, str | int] | None = None,
    ) -> None:
        """Creates a client. It connects on first use.

        Args:
            nodes: The contact points as HOST:PORT, in a list or separated by commas. One reachable
                node is enough, because the client discovers the others.
            keyspace: The keyspace of this handle's operations.
            level: The default consistency level: a `Level`, its name, or a number of replicas.
            timeout: The default time limit of an operation in seconds, including its retries.
            resolver: The default function that merges siblings.
            datacenter: The local datacenter. Its nodes are preferred, and only they receive
                requests at `Level.LOCAL_QUORUM`.
            token: The access token.
            ca: A PEM file with the trusted CA certificates. It enables TLS.
            certificate: A PEM file with the client's certificate, for mutual TLS.
            key_file: A PEM file with the private key of `certificate`.
            discovery: If false, all requests go to the contact points. Use this behind a load
                balancer or a forwarded port.
            grpc_options: Additional gRPC channel arguments.
        """
        dialer = Dialer(ca, certificate, key_file, tuple(dict(grpc_options or {}).items()))
        dialer.check()
        cluster = Cluster(
            self._create_runtime(dialer),
            to_addresses(nodes),
            token=None if token is None else to_token(token),
            datacenter=None if datacenter is None else to_name(datacenter, "datacenter"),
            discovery=discovery,
        )
        self._settings = Settings(
            cluster,
            to_name(keyspace, "keyspace"),
            to_level(level),
            to_timeout(timeout),
            None if resolver is None else _to_resolver(resolver),
        )
        self._owns_connections = True

    @staticmethod
    @abc.abstractmethod
    def _create_runtime(dialer: Dialer) -> Runtime: ...

    def __repr__(self) -> str:
        nodes = [node.address for node in self._settings.cluster.contact_points]
        return f"{type(self).__name__}({nodes}, keyspace={self._settings.keyspace!r})"

    def keyspace(self: H, name: str) -> H:
        """Returns a handle to another keyspace, with the same connections and options."""
        return self._derive(dataclasses.replace(self._settings, keyspace=to_name(name, "keyspace")))

    def with_options(
        self: H,
        *,
        level: LevelLike | None = None,
        timeout: Duration | None = None,
        resolver: Resolver | None = None,
        sloppy: bool | None = None,
        synced: bool | None = None,
    ) -> H:
        """Returns a handle with the same connections and other defaults.

        Args:
            level: The consistency level.
            timeout: The time limit of an operation in seconds.
            resolver: The function that merges siblings.
            sloppy: Whether other nodes may substitute for unavailable replicas, in which case a
                read can miss acknowledged writes. The default is that of the keyspace.
            synced: If false, replicas acknowledge a write without syncing it to disk. It then
                survives a process crash, but can be lost in a power failure.
        """
        settings = self._override(level, timeout, resolver)
        settings = dataclasses.replace(settings, is_timeout_fixed=False)
        if sloppy is not None:
            settings = dataclasses.replace(settings, sloppy=bool(sloppy))
        if synced is not None:
            settings = dataclasses.replace(settings, synced=bool(synced))
        return self._derive(settings)

    def session(self: H) -> H:
        """Returns a handle with a new session, which the handles derived from it share.

        In a raft keyspace, any replica may serve a read at `Level.ONE`. In a session, such a read
        sees the session's earlier writes, and is never older than its earlier reads. Scans of a
        whole keyspace are not covered. In other keyspaces, a session has no effect.
        """
        return self._derive(dataclasses.replace(self._settings, session=Session()))

    def _derive(self: H, settings: Settings) -> H:
        handle = copy.copy(self)
        handle._settings, handle._owns_connections = settings, False
        return handle

    def _override(
        self, level: LevelLike | None, timeout: Duration | None, resolver: Resolver | None = None
    ) -> Settings:
        changes: dict[str, Any] = {}
        if level is not None:
            changes["level"] = to_level(level)
        if timeout is not None:
            changes.update(timeout=to_timeout(timeout), is_timeout_fixed=True)
        if resolver is not None:
            changes["resolver"] = _to_resolver(resolver)
        return dataclasses.replace(self._settings, **changes) if changes else self._settings


def _to_resolver(resolver: Resolver) -> Resolver:
    if not callable(resolver):
        raise TypeError(f"resolver must be callable, not {type(resolver).__name__}")
    return resolver
