"""A shopping cart that merges the changes that two devices make at the same time.

Usage: python shopping_cart.py [HOST:PORT]

Each item has a count of additions and a count of removals, and both only grow. Merging siblings
takes the larger of each, so a removed item does not come back, as it would in a union of sets. If
one device adds and removes an item while the other adds it, the removal wins.
"""

import json
import sys
import uuid

from treering import Client

Cart = dict[str, tuple[int, int]]


def decode(value: bytes | None) -> Cart:
    """Parses a stored cart."""
    return {item: (added, removed) for item, (added, removed) in json.loads(value or "{}").items()}


def merge(siblings: list[bytes]) -> str:
    """Combines concurrent versions of a cart."""
    merged: Cart = {}
    for sibling in siblings:
        for item, (added, removed) in decode(sibling).items():
            known_added, known_removed = merged.get(item, (0, 0))
            merged[item] = max(added, known_added), max(removed, known_removed)
    return json.dumps(merged)


def change(value: bytes | None, item: str, *, is_wanted: bool) -> str:
    """Returns the cart with an item added or removed."""
    cart = decode(value)
    added, removed = cart.get(item, (0, 0))
    cart[item] = (added + 1, removed) if is_wanted else (added, added)
    return json.dumps(cart)


def contents(value: bytes | None) -> list[str]:
    """Lists the items in a cart."""
    return sorted(item for item, (added, removed) in decode(value).items() if added > removed)


def main() -> None:
    """Changes one cart from two devices."""
    key = f"cart:{uuid.uuid4()}"
    with Client(sys.argv[1:] or "127.0.0.1:4200", resolver=merge) as client:
        client.update(key, lambda cart: change(cart, "tea", is_wanted=True))

        # Both devices read before either writes, so neither write replaces the other.
        phone, laptop = client.get(key), client.get(key)
        client.put(key, change(phone.value, "milk", is_wanted=True), context=phone.context)
        client.put(key, change(laptop.value, "tea", is_wanted=False), context=laptop.context)
        entry = client.get(key)
        print(f"siblings: {len(entry.siblings)}, cart: {contents(entry.value)}")

        # The next update stores the merged cart in place of the siblings.
        client.update(key, lambda cart: change(cart, "jam", is_wanted=True))
        entry = client.get(key)
        print(f"siblings: {len(entry.siblings)}, cart: {contents(entry.value)}")
        client.delete(key)


if __name__ == "__main__":
    main()
