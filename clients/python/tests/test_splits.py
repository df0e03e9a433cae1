"""Sessions in a keyspace whose tablets split."""

import pytest
from launcher import Node
from proxy import Proxy

from treering import Client, Level, Transaction
from treering._core import cluster as core
from treering._core.routes import tablet_of
from treering._core.scope import Session

# One key in each of 4 tablets.
KEYS = [next(b"%d" % it for it in range(99) if tablet_of(b"%d" % it, 4) == at) for at in range(4)]


def test_tokens_survive_splits_and_older_routing_tables() -> None:
    session = Session()
    session.observe("a", 2, KEYS[2], 10)
    assert [session.token("a", 4, key) for key in KEYS] == [0, 0, 10, 10]
    session.observe("a", 2, KEYS[3], 20)
    for count in [2, 4, 16]:
        assert [session.token("a", count, key) for key in KEYS] == [0, 0, 10, 20]
    assert session.token("b", 4, KEYS[3]) == 0


@pytest.mark.parametrize("routes_ttl_s", [0, 3600])
def test_session_reads_its_writes_with_new_and_old_routes(
    cluster: list[Node],
    proxied: Client,
    proxy: Proxy,
    key: bytes,
    monkeypatch: pytest.MonkeyPatch,
    routes_ttl_s: int,
) -> None:
    def check(session: Client, versions: list[int]) -> None:
        for partition, version in zip(KEYS, versions, strict=True):
            assert session.get(partition).version == version
            assert proxy.requests["Get"][-1].options.min_version >= version

    monkeypatch.setattr(core, "_ROUTES_TTL_S", routes_ttl_s)
    name = f"k{key.hex()[:16]}"
    cluster[0].cli("keyspace", "create", name, "--engine", "raft", "--tablets", "1")
    plain = proxied.keyspace(name).with_options(level=Level.ONE)
    writer, reader = plain.session(), plain.session()
    versions = [writer.put(it, "before").version for it in KEYS]
    cluster[0].cli("keyspace", "set-tablets", name, "4")
    cluster[0].cli("status", "--wait")
    check(writer, versions)

    versions[0] = writer.put(KEYS[0], "after").version
    check(writer, versions)
    has_sibling_token = proxy.requests["Get"][-1].options.min_version >= versions[0]
    assert has_sibling_token == bool(routes_ttl_s)

    reader.transact(Transaction(KEYS[0]).get("").get("", key=KEYS[3]))
    [probe] = proxy.requests["MultiGet"]
    assert {it.key for it in probe.keys} == {KEYS[0], KEYS[3]}
    reader.get(KEYS[0])
    assert proxy.requests["Get"][-1].options.min_version >= versions[0]
    cluster[0].cli("keyspace", "drop", name)
