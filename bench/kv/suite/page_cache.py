"""Keeps a directory's files in the page cache or out of it, as the data set requires."""

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

INTERVAL_S = 0.1


def fill(directory: Path) -> None:
    """Reads the SST and blob files. Some machines evict idle pages even with free memory."""
    with Path(os.devnull).open("wb") as sink:
        for path in (*directory.rglob("*.sst"), *directory.rglob("*.blob")):
            # Compactions delete files.
            with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                while os.sendfile(sink.fileno(), file.fileno(), None, 1 << 30):
                    pass


def evict(directory: Path) -> None:
    for parent, _, names in os.walk(directory):
        for name in names:
            # Compactions delete files, and a socket cannot be opened.
            with contextlib.suppress(OSError), Path(parent, name).open("rb", buffering=0) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def evicting(directory: Path) -> Iterator[None]:
    """Evicts the files now, and at every interval until the block ends."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(INTERVAL_S):
            evict(directory)

    evict(directory)
    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
