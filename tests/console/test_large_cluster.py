"""The page with 100 synthetic nodes: the keyboard, narrow windows and both themes."""

from playwright.sync_api import Page, expect

import synthetic
from launcher import Cluster


def test_100_nodes_are_usable_by_keyboard_and_in_a_narrow_window(
    page: Page, cluster: Cluster
) -> None:
    node = cluster.add()
    # On a loaded machine, the first snapshots can lack the node's report.
    responses = (page.request.get(f"{node.console_url}api/snapshot") for _ in range(10_000))
    real = next(it.json() for it in responses if it.ok and it.json()["nodes"][0]["report"])
    snapshot = synthetic.enlarge(real)
    # The synthetic data must not drift from what a node sends.
    sample, real_sample = snapshot["nodes"][0], real["nodes"][0]
    assert sample.keys() == real_sample.keys()
    assert sample["report"].keys() == real_sample["report"].keys()
    assert snapshot["autoscaler"].keys() == real["autoscaler"].keys()
    assert real["upgrade"] is None
    snapshot["upgrade"] = "All nodes are upgraded. See `treering upgrade status`."
    page.route("**/api/snapshot", lambda route: route.fulfill(json=snapshot))
    page.route("**/ring", lambda route: route.fulfill(json=synthetic.ring()))
    page.goto(node.console_url)

    rows = page.locator("#nodes tbody .node-name")
    expect(rows).to_have_count(100)
    assert rows.all_inner_texts()[:3] == ["Node 17", "Node 58", "Node 42"], "faults come first"
    expect(page.locator("#moves")).to_contain_text("96 tablets to move")
    expect(page.locator("#moves li").first).to_contain_text("from 99 to 100")
    expect(page.locator("#upgrade code")).to_have_text("treering upgrade status")
    expect(page.locator("#nodes tbody")).to_contain_text(sample["report"]["version"])
    autoscaler = page.locator("#autoscaler")
    expect(autoscaler).to_contain_text("99 data nodes (3 to 120)")
    expect(autoscaler).to_contain_text("In progress: draining node 99")
    expect(autoscaler.locator("tbody td")).to_contain_text([":20", "shrink", "CPU is at 31%"])

    page.get_by_role("button", name="Find").focus()
    for key in ["Tab", "ArrowRight", "Enter"]:
        page.keyboard.press(key)
    expect(page.locator("#topology [aria-pressed=true]")).to_be_focused()
    expect(page.locator("#ring .arc:not(.dimmed)")).to_have_count(1)
    expect(page.locator("#nodes tr.selected")).to_have_count(1)
    page.keyboard.press("Tab")
    expect(page.get_by_label("Filter nodes")).to_be_focused()
    page.keyboard.type("down")
    expect(rows).to_have_text(["Node 17", "Node 58"])
    page.get_by_label("Filter nodes").clear()
    page.get_by_role("button", name="CPU", exact=True).press("Enter")
    expect(rows.first).to_have_text("Node 64")
    page.get_by_role("slider").first.press("ArrowLeft")
    expect(page.locator("#charts .cursor")).to_have_count(3)

    page.set_viewport_size({"width": 360, "height": 700})
    assert page.evaluate("document.documentElement.scrollWidth") <= 360

    light = page.evaluate("getComputedStyle(document.body).backgroundColor")
    page.emulate_media(color_scheme="dark")
    expect(page.locator("body")).not_to_have_css("background-color", light)
    page.get_by_label("Theme").select_option("light")
    page.reload()
    expect(page.locator("body")).to_have_css("background-color", light)
