"""The script that imports a DynamoDB export."""

import gzip
import json
import sys
from pathlib import Path
from typing import Any

import import_export
import pytest

from launcher import Node, run
from proxy import Forward, proxy
from tables import create_table, scan

LINE = b'{"Item":{"id":{"S":"a"}}}\n'


def write_export(directory: Path, *files: bytes) -> None:
    (directory / "data").mkdir(parents=True)
    with (directory / "manifest-files.json").open("w") as manifest:
        for number, lines in enumerate(files):
            name = f"data/{number}.json.gz"
            (directory / name).write_bytes(gzip.compress(lines))
            entry = {"itemCount": lines.count(b"\n"), "dataFileS3Key": f"AWSDynamoDB/01/{name}"}
            print(json.dumps(entry), file=manifest)


def load(url: str, table: str, path: Path) -> None:
    import_export.main(["--endpoint-url", url, "--table", table, str(path)])


def test_export_is_imported_despite_throttling(node: Node, db: Any, tmp_path: Path) -> None:
    # An attribute may have the name of a type.
    nested = {"M": {"B": {"L": [{"B": "AP8="}, {"BS": ["AQ=="]}, {"S": "AQ=="}, {"N": "9" * 38}]}}}
    lines = [json.dumps({"Item": {"id": {"S": f"{n:02}"}, "B": nested}}) + "\n" for n in range(60)]
    write_export(tmp_path / "AWSDynamoDB/01", "".join(lines).encode(), b"", LINE)
    table, throttled = create_table(db, "imported"), []

    def throttle(request: bytes, forward: Forward) -> tuple[int, bytes]:
        puts = json.loads(request).get("RequestItems", {}).get("imported", [])
        if len(puts) <= 10:
            return forward(node, request)
        throttled.append(request)
        status, body = forward(node, json.dumps({"RequestItems": {"imported": puts[:10]}}).encode())
        if status != 200:
            return status, body
        rest = json.loads(body)["UnprocessedItems"].get("imported", []) + puts[10:]
        return status, json.dumps({"UnprocessedItems": {"imported": rest}}).encode()

    with proxy(throttle) as url:
        flags = ["--endpoint-url", url, "--table", "imported"]
        output = run(sys.executable, import_export.__file__, *flags, tmp_path)
    assert throttled and output == "imported 61 items into imported\n"
    value = {"B": [b"\0\xff", {b"\1"}, "AQ==", int("9" * 38)]}
    assert scan(table) == [*({"id": f"{n:02}", "B": value} for n in range(60)), {"id": "a"}]


def test_edited_file_is_imported(node: Node, db: Any, tmp_path: Path) -> None:
    table, file = create_table(db, "edited"), tmp_path / "items.json"
    file.write_bytes(b"\xef\xbb\xbf" + LINE + b'\r\n{"Item":{"id":{"S":"a"},"n":{"N":"2"}}}')
    load(node.url, table.name, file)
    assert scan(table) == [{"id": "a", "n": 2}]


def test_errors_name_the_file_and_line(node: Node, db: Any, tmp_path: Path) -> None:
    table, file = create_table(db, "malformed"), tmp_path / "items.json.gz"
    for line, cause in [
        (b"$ion_1_0 {Item:{}}", "DYNAMODB_JSON"),
        (b"\xff", "UTF-8"),
        (b"[" * 100_000, "DYNAMODB_JSON"),
        (b" " * (16 << 20), "16 MiB"),
        (b'{"Keys":{},"NewImage":{}}', "full export"),
        (b'{"Item":{"id":{"B":"?"}}}', "binary"),
        (b'{"Item":{"id":"b"}}', "Invalid type"),
        (b'{"Item":{"id":{"N":"1"}}}', "ValidationException"),
    ]:
        file.write_bytes(gzip.compress(LINE + line))
        with pytest.raises(SystemExit, match=f"(?s)items.json.gz:2: .*{cause}"):
            load(node.url, table.name, file)


def test_incomplete_download_is_detected(node: Node, db: Any, tmp_path: Path) -> None:
    def check(message: str) -> None:
        with pytest.raises(SystemExit, match=message):
            load(node.url, "incomplete", tmp_path)

    check("cannot use table incomplete")
    create_table(db, "incomplete")
    check("found 0 files named manifest-files.json")
    write_export(tmp_path, LINE)
    file = tmp_path / "data/0.json.gz"
    file.write_bytes(file.read_bytes()[:-4])
    check("0.json.gz:2: .*download the file again")
    file.write_bytes(b"")
    check("has 0 items, but the manifest lists 1")
    file.unlink()
    check("manifest-files.json:1: .* is missing")
