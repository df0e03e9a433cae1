"""The archive's section, events and metrics, through a hole and an outage of the target."""

import re
from pathlib import Path

from playwright.sync_api import Page, expect

from launcher import Cluster

MARKUP = '"><img src=x onerror=alert(1)>'


def test_archive_shows_holes_and_problems_as_text(
    page: Page, cluster: Cluster, tmp_path: Path
) -> None:
    node, target = cluster.add(), tmp_path / MARKUP

    def samples(name: str) -> list[float]:
        lines = page.request.get(f"http://{node.address}/metrics").text().splitlines()
        prefix = f"treering_archive_{name}"
        return [float(line.split()[-1]) for line in lines if line.startswith(prefix)]

    node.cli("keyspace", "drop", "default")
    node.cli("keyspace", "create", "carts", "--sloppy", "--tablets", "1")
    create = ("keyspace", "create", MARKUP, "--engine", "raft", "--tablets", "1")
    node.cli(*create)
    node.cli("keyspace", "create", f"\u202e{MARKUP}", "--engine", "local")
    node.cli("put", "oak", "600", "--keyspace", MARKUP)
    page.goto(node.console_url)
    archive, events = page.locator("#archive"), page.locator("#events")
    rows = archive.locator("tbody tr").filter(has_text=MARKUP)
    expect(archive).to_contain_text("treering archive start TARGET")

    target.mkdir()
    node.cli("archive", "start", str(target), "--keep", "20m", "--interval", "1s")
    expect(archive).to_contain_text(f"Running {target}")
    expect(archive).to_contain_text(rf"Not archived: \xe2\x80\xae{MARKUP}")
    expect(archive.locator(".timeline span")).to_have_count(2)
    expect(events).to_contain_text(f"the archive at {target} is running")
    assert (samples("running"), samples("holes")) == ([1], [0, 0])
    assert samples("uploaded_bytes_total")[0] > 0
    assert max(samples("lag_seconds")) < 1200

    node.cli("archive", "stop")
    expect(archive).to_contain_text(f"Stopped {target}")
    expect(events).to_contain_text(f"the archive at {target} has stopped")
    assert (samples("running"), samples("lag_seconds")) == ([0], [])
    node.cli("archive", "start", str(target))
    rows.get_by_text("Except 1 hole").click()
    hole = rows.locator("details p").inner_text()
    # The log omits a fraction of 0.
    expect(events).to_contain_text(f'"{MARKUP}" has a hole from ' + hole.replace(".000Z", "Z"))
    assert samples("holes")[1] == 1
    node.cli("restore", str(target), "--at", hole.split()[0], "--keyspace", MARKUP, "--verify")

    moved = target.rename(tmp_path / "moved")
    expect(archive.locator(".error").first).to_contain_text(MARKUP)
    expect(page.locator("#health")).to_contain_text(MARKUP)
    expect(events).to_contain_text("the archive has a problem: ")
    assert samples("problems")[0] > 0
    expect(page.locator("img")).to_have_count(1)
    moved.rename(target)
    expect(events).to_contain_text("the archive has recovered")
    expect(archive).to_contain_text(f"Running {target}")

    node.cli("keyspace", "drop", MARKUP)
    node.cli(*create)
    expect(rows).to_have_count(2)
    expect(rows.last).to_contain_text("Dropped")
    assert samples("holes")[1:] == [0], "only the new keyspace has a series under the name"
    page.set_viewport_size({"width": 360, "height": 700})
    assert page.evaluate("document.documentElement.scrollWidth") <= 360


def test_quorum_keyspace_is_drawn_only_up_to_its_last_backup(
    page: Page, cluster: Cluster, tmp_path: Path
) -> None:
    node = cluster.add()
    node.cli("archive", "start", str(tmp_path / "archive"))
    page.goto(node.console_url)
    expect(page.locator("#archive")).to_contain_text("Last backup: 20")
    # The window grows with the time, but the next backup is 1 hour away.
    expect(page.locator("#archive .timeline span")).to_have_attribute(
        "style", re.compile(r"inset: 0\S* 100(\.0)?% ")
    )
