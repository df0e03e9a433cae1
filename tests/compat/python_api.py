#!/usr/bin/env python3
"""Checks that the Python client in the working tree keeps the API of every release.

Each `released_api/python-*.txt` has one line for each fact about a release. Additions pass, except
for a required parameter, which changes the line that lists them.
"""

import argparse
import dataclasses
import enum
import importlib
import inspect
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

from history import RELEASES, REPOSITORY, export_release

LISTS = Path(__file__).resolve().with_name("released_api")
PROTOCOL_METHODS = {
    f"__{it}__"
    for it in ("aenter", "aexit", "aiter", "anext", "bool", "enter", "exit", "iter", "len", "next")
}


def type_name(annotation: object) -> str:
    """Renders a type without module names, so that private modules can move."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    return re.sub(r"(\w+\.)+(?=\w)|['~]", "", text)


def function_facts(name: str, function: Any) -> Iterator[str]:
    signature = inspect.signature(function)
    parameters = [it for it in signature.parameters.values() if it.name != "self"]
    required = []
    for position, it in enumerate(parameters):
        if it.kind in (it.VAR_POSITIONAL, it.VAR_KEYWORD):
            yield f"{name} takes {it.kind.description} arguments"
            continue
        if it.kind != it.KEYWORD_ONLY:
            yield f"{name} takes {it.name} at position {position}"
        if it.kind != it.POSITIONAL_ONLY:
            yield f"{name} takes {it.name} by keyword"
        if it.default is it.empty:
            required.append(it.name)
        else:
            yield f"{name} defaults {it.name} to {it.default!r}"
    yield f"{name} requires ({', '.join(required)})"
    if not inspect.isclass(function):
        kind = "awaits" if inspect.iscoroutinefunction(function) else "returns"
        yield f"{name} {kind} {type_name(signature.return_annotation)}"


def class_facts(name: str, cls: type) -> Iterator[str]:
    own_classes = [it for it in cls.__mro__ if it.__module__.split(".")[0] == "treering"]
    for base in cls.__mro__[1:]:
        if base not in own_classes or issubclass(base, BaseException):
            yield f"{name} derives from {base.__name__}"
    if issubclass(cls, enum.Enum):
        yield from (f"{name}.{it.name} = {it.value!r}" for it in cls)
        return
    # The constructors of iterators take private types.
    if not hasattr(cls, "__next__") and not hasattr(cls, "__anext__"):
        yield from function_facts(name, cls)
    declared = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    fields = {it.name: it.type for it in declared}
    yield from (f"{name}.{field}: {type_name(it)}" for field, it in fields.items())
    if issubclass(cls, BaseException):
        yield from (f"{name}.{it} is an attribute" for it in vars(cls("message")))
    for member in {it for owner in own_classes for it in vars(owner)} - set(fields):
        value = inspect.getattr_static(cls, member)
        if member.startswith("_") and member not in PROTOCOL_METHODS:
            continue
        if isinstance(value, property) and value.fget:
            yield f"{name}.{member}: {type_name(inspect.signature(value.fget).return_annotation)}"
        else:
            yield from function_facts(f"{name}.{member}", getattr(cls, member))


def facts(sources: Path) -> Iterator[str]:
    """Imports the client from `sources`, which is possible once per process, and describes it."""
    sys.dont_write_bytecode = True
    sys.path.insert(0, str(sources / "clients" / "python" / "src"))
    package = importlib.import_module("treering")
    for name in package.__all__:
        value = getattr(package, name)
        yield f"{name} is exported"
        if inspect.isclass(value):
            yield from class_facts(name, value)
        else:
            yield from (f"{name} includes {type_name(it)}" for it in get_args(value))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="list the newest release's API")
    if parser.parse_args().record:
        release = list(RELEASES)[-1]
        lines = sorted(facts(export_release(release)))
        (LISTS / f"python-{release}.txt").write_text("".join(f"{it}\n" for it in lines))
        return 0
    observed = set(facts(REPOSITORY))
    released = {line for it in LISTS.glob("python-*.txt") for line in it.read_text().splitlines()}
    missing = sorted(released - observed)
    for line in missing:
        print(f"no longer true: {line}")
    print(f"Python client: {len(released) - len(missing)} passed, {len(missing)} failed")
    return 1 if missing or not released else 0


if __name__ == "__main__":
    sys.exit(main())
