"""RestoreTableToPointInTime on two nodes, with an archive in a directory."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from launcher import Cluster, wait_until
from tables import Item, connect, create_orders, drop_default_keyspace, fails_with, scan


def recovery(db: Any) -> Any:
    description = db.meta.client.describe_continuous_backups(TableName="orders")
    return description["ContinuousBackupsDescription"]["PointInTimeRecoveryDescription"]


def restore(db: Any, name: str, time: datetime | None = None) -> Any:
    """Starts a restore of `orders`, and returns its time."""
    when: Item = {"RestoreDateTime": time} if time else {"UseLatestRestorableTime": True}
    table = db.meta.client.restore_table_to_point_in_time(
        SourceTableName="orders", TargetTableName=name, **when
    )["TableDescription"]
    assert table["TableStatus"] == "CREATING"
    return table["RestoreSummary"]["RestoreDateTime"]


def outcome(db: Any, name: str) -> Any:
    wait_until(lambda: db.Table(name).table_status != "CREATING")
    return db.Table(name)


def check(db: Any, name: str, items: list[Item]) -> None:
    table = outcome(db, name)
    assert scan(table) == items
    assert scan(table, IndexName="by-price") == scan(table, IndexName="by-product") == items
    assert table.stream_specification is None


def test_table_is_restored_after_writes_a_crash_and_deletions(tmp_path: Path) -> None:
    with Cluster(tmp_path, dynamodb=True) as cluster:
        first = cluster.add()
        drop_default_keyspace(first)
        second = cluster.add()
        second.cli("status", "--wait")
        db = connect(second.url)
        orders = create_orders(db, "orders", 200)
        assert recovery(db) == {"PointInTimeRecoveryStatus": "DISABLED"}
        with fails_with("PointInTimeRecoveryUnavailableException"):
            restore(db, "latest")

        first.cli("archive", "start", tmp_path / "archive", "--keep", "10m", "--interval", "1s")
        wait_until(lambda: "EarliestRestorableDateTime" in recovery(db))
        earliest, old_items = recovery(db)["EarliestRestorableDateTime"], scan(orders)
        with fails_with("InvalidRestoreTimeException"):
            restore(db, "latest", datetime.now(UTC) - timedelta(hours=1))

        orders.delete_item(Key={"customer": "c1", "id": 1})
        orders.put_item(Item={"customer": "c2", "id": 2, "price": 7, "product": "new"})
        latest, new_items = restore(db, "latest"), scan(orders)
        check(db, "latest", new_items)

        orders.delete()
        restore(db, "orders", earliest)
        first.kill()
        first.start()
        check(db, "orders", old_items)

        first.cli("keyspace", "drop", "dynamodb")
        restore(db, "dropped", latest)
        restore(db, "recreated", earliest)
        check(db, "dropped", new_items)
        check(db, "recreated", old_items)
