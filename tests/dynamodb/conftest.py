"""The shared fixtures, and an environment in which the SDKs reach only loopback."""

import os
from collections.abc import Iterator
from typing import Any

import pytest

from launcher import ENVIRONMENT, Node
from tables import connect

os.environ.clear()
os.environ.update(ENVIRONMENT)


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node"), dynamodb=True) as node:
        yield node.start()


@pytest.fixture(scope="session")
def db(node: Node) -> Any:
    return connect(node.url)
