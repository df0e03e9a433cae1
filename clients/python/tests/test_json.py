"""The JSON view."""

import pytest

from treering import Client, DecodeError, InvalidRequestError


def test_objects_are_stored_as_json(trees: Client, key: bytes) -> None:
    view = trees.json()
    view.put(key, {"név": [1, None]})
    assert trees.get(key).text == '{"név":[1,null]}'
    view.put_many({(key, "null"): None, (key, "text"): "7"})
    keys = [(key, sort) for sort in ["null", "text", "absent"]]
    assert view.get_many(keys, default=0) == [None, "7", 0]
    assert view.update(key, len) == view.get(key) == 1
    assert view.update(key, lambda _: None) is None and view.get(key, default=0) == 0
    for data in [b"", b"\xff", b"[" * 100_000]:
        trees.put(key, data)
        with pytest.raises(DecodeError, match=key.decode()):
            view.get(key)


def test_update_rejects_a_function_that_only_changes_its_argument(
    trees: Client, key: bytes
) -> None:
    view = trees.json()
    view.put(key, {"tags": [], "is_new": 1})
    for function in [
        lambda it: it.update(age=36),
        lambda it: it["tags"].append(1),
        lambda it: it.update(is_new=True),
    ]:
        with pytest.raises(InvalidRequestError, match="return the new value"):
            view.update(key, function)
    assert view.get(key) == {"tags": [], "is_new": 1}
