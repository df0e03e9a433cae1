"""TLS, client certificates and access tokens."""

import hashlib
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from launcher import Node

import treering
from treering import Client

TOKENS = {"writer": 'rights = "write"\nkeyspaces = ["default"]', "reader": 'rights = "read"'}


def issue(directory: Path, name: str, *extensions: str) -> None:
    """Creates a certificate. One without extensions is a CA."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    command += f" -subj /CN={name} -keyout {name}.key -out {name}.crt"
    if extensions:
        command += " -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
        command += "".join(f" -addext {extension}" for extension in extensions)
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    directory = tmp_path_factory.mktemp("secure")
    issue(directory, "ca")
    issue(directory, "other-ca")
    names = "subjectAltName=IP:127.0.0.1,DNS:node.treering"
    issue(directory, "node", "extendedKeyUsage=serverAuth,clientAuth", names)
    issue(directory, "client", "extendedKeyUsage=clientAuth")
    with (directory / "tokens.toml").open("w") as file:
        for name, grant in TOKENS.items():
            digest = hashlib.sha256(name.encode()).hexdigest()
            file.write(f'[[token]]\nname = "{name}"\nsha256 = "{digest}"\n{grant}\n')
    files = {"tls-certificate": "node.crt", "tls-key": "node.key", "tokens": "tokens.toml"}
    files |= {"tls-peer-ca": "ca.crt", "tls-client-ca": "ca.crt"}
    flags = [f"--{flag}={directory / name}" for flag, name in files.items()]
    with Node(directory / "data", *flags, "--tls-peer-name=node.treering") as node:
        yield node.start()


@pytest.fixture
def secure(node: Node, connect: Callable[..., Client]) -> Callable[..., Client]:
    files = {"ca": "ca.crt", "certificate": "client.crt", "key_file": "client.key"}
    defaults = {option: node.data.with_name(name) for option, name in files.items()}
    return lambda **options: connect(node.address, **(defaults | options))


def test_token_grants_its_permissions(secure: Callable[..., Client], key: bytes) -> None:
    writer, reader = secure(token="writer\n"), secure(token="reader")
    writer.put(key, "600")
    assert [reader.get(key).value, next(reader.scan(key)).value] == [b"600", b"600"]
    for write in [reader.delete, reader.delete_range, writer.keyspace("other").get]:
        with pytest.raises(treering.PermissionDeniedError, match="lacks"):
            write(key)


@pytest.mark.parametrize("token", [None, "wrong"])
def test_missing_or_unknown_token_is_rejected(
    secure: Callable[..., Client], token: str | None
) -> None:
    with pytest.raises(treering.AuthenticationError, match="token="):
        secure(token=token).ping()


def test_connection_requires_trust_in_both_directions(
    node: Node, secure: Callable[..., Client]
) -> None:
    anonymous = {"certificate": None, "key_file": None}
    for options in [
        {"ca": node.data.with_name("other-ca.crt")},
        anonymous,
        {"ca": None, **anonymous},
    ]:
        with pytest.raises(treering.UnavailableError):
            secure(token="writer", timeout=0.15, **options).put("untrusted", "")
    assert not secure(token="reader").get("untrusted")


def test_unusable_files_are_reported_at_once(node: Node, secure: Callable[..., Client]) -> None:
    cases: list[tuple[dict[str, Any], type[Exception], str]] = [
        ({"ca": "missing.crt"}, FileNotFoundError, "missing.crt"),
        ({"ca": node.data.with_name("tokens.toml")}, ValueError, "tokens.toml.*PEM"),
        ({"key_file": node.data.with_name("node.key")}, ValueError, "certificate and key_file"),
        ({"key_file": None}, ValueError, "both"),
        ({"ca": None}, ValueError, "also pass ca"),
    ]
    for options, error, message in cases:
        with pytest.raises(error, match=message):
            secure(**options)
