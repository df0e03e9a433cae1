#!/usr/bin/env python3
"""Writes the items of a full DynamoDB export, in the format DYNAMODB_JSON, to an existing table.

Requires boto3. An item replaces the one with its key, so an import can be repeated.
"""

import argparse
import base64
import gzip
import json
import os
import sys
import time
import zlib
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import boto3
from botocore.exceptions import BotoCoreError, ClientError, ParamValidationError

BATCH_ITEM_COUNT = 25
# An item has up to 400 KB, and JSON can take many bytes for each.
LINE_BYTES_MAX = 16 << 20
# A batch fails after about a minute without progress.
RETRY_COUNT_MAX = 10

Item = dict[str, Any]


class Failure(Exception):
    """An error whose message starts with its file and line."""


def read_json_lines(path: Path) -> Iterator[tuple[str, Any]]:
    """Yields the location and the value of each line. The file may be compressed with gzip."""
    with path.open("rb") as file:
        stream = gzip.GzipFile(fileobj=file) if file.peek(2)[:2] == b"\x1f\x8b" else file
        number = 1
        try:
            while line := stream.readline(LINE_BYTES_MAX):
                if len(line) == LINE_BYTES_MAX:
                    raise ValueError("the line has 16 MiB or more")
                if text := line.decode("utf-8-sig").strip():
                    yield f"{path}:{number}", json.loads(text)
                number += 1
        except (OSError, EOFError, zlib.error) as error:
            raise Failure(f"{path}:{number}: {error}; download the file again") from error
        except (ValueError, RecursionError) as error:
            cause = error.msg if isinstance(error, json.JSONDecodeError) else error
            expected = "expected one object of DYNAMODB_JSON per line, in UTF-8"
            raise Failure(f"{path}:{number}: {cause}; {expected}") from error


def find_files(path: Path) -> Iterator[tuple[Path, int | None]]:
    """Yields each data file, with its number of items if a manifest has that."""
    if not path.is_dir():
        yield path, None
        return
    manifests = list(path.rglob("manifest-files.json"))
    if len(manifests) != 1:
        raise Failure(
            f"{path}: found {len(manifests)} files named manifest-files.json; "
            "pass the directory of one export, or its data files"
        )
    for location, entry in read_json_lines(manifests[0]):
        match entry:
            case {"dataFileS3Key": str(key), "itemCount": int(count)}:
                file = manifests[0].parent / "data" / Path(key).name
                if not file.is_file():
                    remedy = "download all of a full export, and leave its files compressed"
                    raise Failure(f"{location}: {file} is missing; {remedy}")
                yield file, count
            case _:
                raise Failure(f"{location}: expected dataFileS3Key and itemCount")


def decode_binary(value: Any) -> Any:
    """Decodes the Base64 in an attribute value, because boto3 would encode it a second time."""
    match value:
        case {"B": str(text)}:
            value["B"] = base64.b64decode(text, validate=True)
        case {"BS": list(texts)}:
            value["BS"] = [decode_binary({"B": text})["B"] for text in texts]
        case {"L": list(elements)}:
            value["L"] = [decode_binary(element) for element in elements]
        case {"M": dict(members)}:
            value["M"] = {name: decode_binary(member) for name, member in members.items()}
    return value


def read_items(path: Path) -> Iterator[tuple[str, Item]]:
    for location, line in read_json_lines(path):
        match line:
            case {"Item": dict(item)}:
                try:
                    yield location, decode_binary({"M": item})["M"]
                except (ValueError, RecursionError) as error:
                    raise Failure(f"{location}: cannot decode binary values: {error}") from error
            case _:
                raise Failure(f'{location}: expected {{"Item": {{...}}}}, as in a full export')


def write(client: Any, table: str, batch: list[tuple[str, Item]]) -> None:
    pending = [{"PutRequest": {"Item": item}} for _, item in batch]
    location, retry_count = batch[0][0], 0
    try:
        while retry_count <= RETRY_COUNT_MAX:
            response = client.batch_write_item(RequestItems={table: pending})
            if not (unprocessed := response["UnprocessedItems"].get(table)):
                return
            retry_count = 0 if len(unprocessed) < len(pending) else retry_count + 1
            pending = unprocessed
            time.sleep(0.015 * 2**retry_count)
        raise Failure(f"{location}: the cluster keeps throttling the writes; see `treering status`")
    except (BotoCoreError, ClientError, RecursionError) as error:
        is_invalid = isinstance(error, ParamValidationError | RecursionError) or (
            isinstance(error, ClientError)
            and error.response["ResponseMetadata"]["HTTPStatusCode"] < 500
        )
        if len(batch) == 1 or not is_invalid:
            raise Failure(f"{location}: {str(error)[:1000]}") from error
    # The error does not identify the item.
    for entry in batch:
        write(client, table, [entry])


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoint-url", required=True, help="such as http://127.0.0.1:8000")
    parser.add_argument("--table", required=True)
    parser.add_argument("paths", nargs="+", type=Path, help="an export's directory, or data files")
    arguments = parser.parse_args(argv)
    # Without credentials, boto3 would request those of an EC2 instance.
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    try:
        client = boto3.client("dynamodb", "us-east-1", endpoint_url=arguments.endpoint_url)
        client.describe_table(TableName=arguments.table)
    except (BotoCoreError, ClientError, ValueError) as error:
        sys.exit(f"cannot use table {arguments.table} at {arguments.endpoint_url}: {error}")
    total = 0
    try:
        for file, expected in [found for path in arguments.paths for found in find_files(path)]:
            items, count = read_items(file), 0
            while batch := list(islice(items, BATCH_ITEM_COUNT)):
                write(client, arguments.table, batch)
                count += len(batch)
            if expected not in (None, count):
                raise Failure(f"{file}: has {count} items, but the manifest lists {expected}")
            total += count
    except (Failure, OSError) as error:
        sys.exit(f"{error}\nThe import is incomplete. Correct this, and run it again.")
    print(f"imported {total} items into {arguments.table}")


if __name__ == "__main__":
    main(sys.argv[1:])
