"""Both SDKs against a node that requires signatures."""

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from launcher import PROGRAM, TARGET, Node, run
from proxy import lose_responses, proxy
from tables import connect, create_table, fails_with, scan

# The ID and the secret of each access key, by its name.
Keys = dict[str, tuple[str, str]]


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, Keys]]:
    file = tmp_path_factory.mktemp("secured") / "tokens.toml"
    rights = {"read": "read", "write": "write", "admin": "admin", "shop": "admin"}
    text = "".join(
        run(PROGRAM, "token", name, "--access-key", "--rights", right)
        for name, right in rights.items()
    )
    file.touch(0o600)
    file.write_text(text + 'keyspaces = ["dynamodb-shop"]\n')
    keys = {key["name"]: (key["id"], key["secret"]) for key in tomllib.loads(text)["access-key"]}
    with Node(file.parent / "data", "--tokens", str(file), dynamodb=True) as node:
        yield node.start(), keys


def sign_in(url: str, key_id: str, secret: str) -> Any:
    return connect(url, aws_access_key_id=key_id, aws_secret_access_key=secret)


def test_wrong_credentials_are_refused(secured: tuple[Node, Keys]) -> None:
    node, keys = secured
    key_id, secret = keys["admin"]
    with fails_with("InvalidSignatureException"):
        sign_in(node.url, key_id, "wrong").meta.client.list_tables()
    with fails_with("UnrecognizedClientException"):
        sign_in(node.url, "unknown", secret).meta.client.list_tables()


def test_keys_have_only_their_rights(secured: tuple[Node, Keys]) -> None:
    node, keys = secured
    admin = create_table(sign_in(node.url, *keys["admin"]), "guarded")
    reader, writer, shop = (
        sign_in(node.url, *keys[name]).Table("guarded") for name in ["read", "write", "shop"]
    )
    writer.put_item(Item={"id": "a"})
    client = reader.meta.client
    delete = {"Delete": {"TableName": "guarded", "Key": {"id": "a"}}}
    forbidden: list[tuple[Any, dict[str, Any]]] = [
        (reader.delete_item, {"Key": {"id": "a"}}),
        (client.transact_write_items, {"TransactItems": [delete]}),
        (client.execute_statement, {"Statement": "DELETE FROM guarded WHERE id = 'a'"}),
        (writer.delete, {}),
        (shop.scan, {}),
    ]
    for call, parameters in forbidden:
        with fails_with("AccessDeniedException"):
            call(**parameters)
    assert scan(reader) == [{"id": "a"}]
    admin.delete()
    create_table(sign_in(f"{node.url}/shop", *keys["admin"]), "own")
    assert scan(sign_in(f"{node.url}/shop", *keys["shop"]).Table("own")) == []


def test_javascript_sdk(secured: tuple[Node, Keys]) -> None:
    node, keys = secured
    script, modules = Path(__file__).with_name("sdk.test.cjs"), TARGET / "dynamodb/node_modules"
    with proxy(lose_responses(node)) as lossy:
        setup = json.dumps({"url": f"{node.url}/js", "lossyUrl": f"{lossy}/js", "keys": keys})
        run("node", "--test", script, NODE_PATH=str(modules), TEST_SETUP=setup)
