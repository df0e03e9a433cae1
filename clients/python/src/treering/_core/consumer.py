"""Restricts an iterator to one consumer at a time."""

import threading


class SingleConsumer:
    """Guards one step of an iterator. Concurrent steps would each receive the same response."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            raise RuntimeError(
                f"another thread or task is reading this {self._name}; "
                "read it in one, and pass the results to the others through a queue"
            )

    def __exit__(self, *_: object) -> None:
        self._lock.release()
