"""The fixtures of the browser tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from chromium import chromium
from launcher import Cluster

# Only a failing test waits this long.
TIMEOUT_MS = 120_000
expect.set_options(timeout=TIMEOUT_MS)


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A page that fails the test on an uncaught exception or a violation of the security policy."""
    page = browser.new_page(viewport={"width": 1280, "height": 900}, ignore_https_errors=True)
    page.set_default_timeout(TIMEOUT_MS)
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.expose_function("reportViolation", errors.append)
    page.add_init_script(
        "addEventListener('securitypolicyviolation', it => reportViolation(it.violatedDirective))"
    )
    yield page
    page.close()
    assert errors == []


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, "--memory", "64MiB") as cluster:
        yield cluster
