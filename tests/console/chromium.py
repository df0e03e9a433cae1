"""Starts the browser."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, sync_playwright

# Chromium resolves this name to loopback, as a DNS server would in a rebinding attack.
REBOUND_HOST = "rebound.test"


@contextmanager
def chromium() -> Iterator[Browser]:
    """Starts the browser that CHROMIUM names, or else the one in PATH. It reaches only loopback."""
    path = os.environ.get("CHROMIUM") or shutil.which("chromium")
    if path is None:
        raise RuntimeError("Chromium is not in PATH; install it, or set CHROMIUM")
    rules = f"MAP {REBOUND_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    flags = [f"--host-resolver-rules={rules}", "--no-proxy-server", "--disable-gpu"]
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path, args=flags)
