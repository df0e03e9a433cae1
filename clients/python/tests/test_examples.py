"""The examples and the code in the manual."""

import re
import subprocess
import sys

import pytest
from launcher import REPOSITORY, Node
from nodes import TIMEOUT


def run(source: str, *arguments: str) -> list[str]:
    """Runs a program with a default timeout that suits a loaded machine."""
    setup = f"import treering; treering.Client.__init__.__kwdefaults__['timeout'] = {TIMEOUT}\n"
    command = [sys.executable, "-c", setup + source, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


def example(name: str) -> str:
    return (REPOSITORY / "clients" / "python" / "examples" / name).read_text()


def test_shopping_cart(cluster: list[Node]) -> None:
    lines = run(example("shopping_cart.py"), cluster[0].address)
    assert lines == ["siblings: 2, cart: ['milk']", "siblings: 1, cart: ['jam', 'milk']"]


def test_lock(cluster: list[Node]) -> None:
    *jobs, total = run(example("lock.py"), cluster[0].address)
    assert [line.split(":")[0] for line in jobs] == [f"job {number}" for number in range(1, 13)]
    assert total == "total: 12"


@pytest.mark.parametrize("name", ["python.md", "examples.md"])
def test_manual(cluster: list[Node], name: str) -> None:
    page = (REPOSITORY / "docs" / "developing" / name).read_text()
    for command in re.findall(r"^treering (keyspace create .*)", page, re.MULTILINE):
        cluster[0].cli(*command.split())
    blocks = re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    # The other blocks name hosts and files that do not exist here.
    source = "\n".join(block for block in blocks if "example.com" not in block)
    expected = re.findall(r"print\(.*\)  # (.*)", source)
    assert len(expected) > 8
    assert run(source.replace("127.0.0.1:4200", cluster[0].address)) == expected
