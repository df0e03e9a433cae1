"""`treering backup`, `restore`, `export` and `import` on keyspaces with tables."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from launcher import PROGRAM, Node, run, wait_until
from proxy import relay
from tables import Item, connect, create_orders, drop_default_keyspace, replay_stream, scan


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("source"), dynamodb=True) as node:
        node.start()
        drop_default_keyspace(node)
        create_orders(connect(node.url), "orders", 50)
        yield node


def check_orders(url: str) -> list[Item]:
    """Returns the items, after checking that the indexes and the stream agree with them."""
    table = connect(url).Table("orders")
    items = scan(table)
    assert scan(table, IndexName="by-price") == items
    assert replay_stream(table) == items
    wait_until(lambda: scan(table, IndexName="by-product") == items)
    return items


def check_hidden(url: str) -> None:
    with pytest.raises(ClientError, match="restore"):
        connect(url, retry_count=0).Table("orders").scan()


def test_backup_under_writes_restores_indexes_and_streams(node: Node, tmp_path: Path) -> None:
    table, backup = connect(node.url).Table("orders"), tmp_path / "backup"
    with ThreadPoolExecutor(1) as pool:
        backing_up, n = pool.submit(node.cli, "backup", "--cluster", backup), 0
        while not backing_up.done():
            n += 1
            item = {"customer": f"c{n % 10}", "id": n % 50, "price": n, "product": f"new{n}"}
            table.put_item(Item=item)
        backing_up.result()
    with Node(tmp_path / "target", dynamodb=True) as target:
        target.start()
        target.cli("restore", backup)
        assert len(check_orders(target.url)) == 50
        connect(target.url).Table("orders").delete_item(Key={"customer": "c0", "id": 0})
        for flags in [[], ["--merge"], ["--overwrite"]]:
            assert "--as dynamodb-NAME" in target.cli("restore", backup, *flags, fails=True)
        assert len(check_orders(target.url)) == 49
        target.cli("keyspace", "drop", "dynamodb")
        target.cli("keyspace", "create", "dynamodb", "--engine", "raft", "--tablets", "32")
        target.cli("restore", backup, "--keyspace", "dynamodb")
        assert len(check_orders(target.url)) == 50
        connect(target.url).Table("orders").delete_item(Key={"customer": "c1", "id": 1})
        assert len(check_orders(target.url)) == 49


@pytest.mark.parametrize("flag", ["--overwrite", "--merge"])
def test_interrupted_restore_hides_its_tables(node: Node, tmp_path: Path, flag: str) -> None:
    keyspace, url = f"dynamodb-{flag[2:]}", f"{node.url}/{flag[2:]}"
    selection = ["--keyspace", "dynamodb", "--as", keyspace]
    older, backup, partial = (tmp_path / name for name in ["older", "backup", "partial"])
    node.cli("backup", "--cluster", older)
    item = {"customer": "c0", "id": 0, "price": 0, "product": flag}
    connect(node.url).Table("orders").put_item(Item=item)
    node.cli("backup", "--cluster", backup)
    manifest = json.loads("".join((backup / "MANIFEST").read_text().splitlines()[1:-1]))
    [files] = [
        it["files"] for it in manifest["keyspaces"] if it["definition"]["name"] == "dynamodb"
    ]
    last_file = backup / f"{files[-1]['number']:06}.zst"
    contents = last_file.read_bytes()

    def truncate(data: bytes) -> None:
        # The keyspace is created between the verification and the writes.
        if keyspace.encode() in data:
            last_file.write_bytes(b"")

    with relay(node, truncate) as address:
        error = run(PROGRAM, "restore", backup, *selection, "--node", address, fails=True)
    assert "the restore is incomplete" in error
    last_file.write_bytes(contents)
    check_hidden(url)
    assert "another backup" in node.cli("restore", older, *selection, flag, fails=True)
    node.cli("backup", "--cluster", partial)
    assert "are incomplete" in node.cli("restore", "--verify", partial, fails=True)
    node.cli("restore", backup, *selection, flag)
    assert check_orders(url) == check_orders(node.url)
    node.cli("keyspace", "drop", keyspace)


def test_interrupted_import_hides_its_tables(node: Node, tmp_path: Path) -> None:
    export, broken, url = (
        tmp_path / "all.jsonl",
        tmp_path / "broken.jsonl",
        f"{node.url}/imported",
    )
    expected = check_orders(node.url)
    node.cli("export", export, "-k", "dynamodb")
    assert "--keyspace dynamodb-NAME" in node.cli("import", export, "-k", "dynamodb", fails=True)
    lines = export.read_bytes().splitlines(keepends=True)
    broken.write_bytes(b"".join(lines[:-1]) + b"{")
    node.cli("keyspace", "create", "dynamodb-imported", "--engine", "raft", "--tablets", "4")
    node.cli("import", broken, "-k", "dynamodb-imported", fails=True)
    check_hidden(url)
    node.cli("import", export, "-k", "dynamodb-imported", "--from-line", str(len(lines)))
    assert check_orders(url) == expected


@pytest.mark.parametrize("engine", ["raft", "quorum"])
def test_keyspace_without_tables_is_ordinary(node: Node, tmp_path: Path, engine: str) -> None:
    name, backup, export = f"dynamodb-{engine}", tmp_path / "backup", tmp_path / "all.jsonl"
    node.cli("keyspace", "create", name, "--engine", engine, "--tablets", "1")
    node.cli("put", "catalog", "spring", "-k", name)
    node.cli("backup", "--cluster", backup)
    node.cli("export", export, "-k", name)
    assert "is not empty" in node.cli("restore", backup, "-k", name, fails=True)
    node.cli("restore", backup, "-k", name, "--overwrite")
    node.cli("restore", backup, "-k", name, "--merge")
    node.cli("import", export, "-k", name)
    assert node.cli("export", "-k", name) == export.read_text()
