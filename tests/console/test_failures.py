"""The console of a real cluster of 3 nodes, while nodes are killed and return."""

import json
import re

from playwright.sync_api import Page, expect

from launcher import Cluster


def test_console_follows_the_loss_and_return_of_a_peer_and_of_its_own_node(
    page: Page, cluster: Cluster
) -> None:
    first, second, third = (cluster.add("--rack", rack) for rack in ("a", "b", "c"))
    status = json.loads(first.cli("status", "--wait", "--json"))
    health, connection = page.locator("#health"), page.locator("#connection")
    page.goto(f"http://{second.address}/")
    expect(page).to_have_url(second.console_url)
    expect(health).to_contain_text("The cluster is healthy")
    expect(page.locator("#topology h4")).to_have_text(["a", "b", "c"])
    expect(page.locator("#nodes .badge", has_text="Leader")).to_have_count(1)
    expect(page.locator("#nodes .badge", has_text="Voter")).to_have_count(2)
    expect(page.locator("#storage th", has_text=re.compile(r"^L\d$"))).to_have_count(7)
    expect(page.locator("#ring .arc")).to_have_count(3)

    page.get_by_label("Find a partition key").fill("oak")
    page.keyboard.press("Enter")
    found = page.locator("#location h3")
    expect(found).to_contain_text("oak is in tablet")
    tablet = status["keyspaces"][0]["tablets"][int(found.inner_text().split()[-1])]
    replicas = [f"Node {number}" for number in tablet["members"]]
    expect(page.locator("#location .node-name")).to_have_text(replicas)

    count = 2 * len(status["keyspaces"][0]["tablets"])
    first.cli("keyspace", "set-tablets", "default", str(count), "--fixed")
    expect(page.locator("#keyspaces")).to_contain_text(f"{count}, fixed")
    expect(page.get_by_label(f"Token ring of default: {count} tablets")).to_be_visible()

    third.kill()
    expect(health.get_by_role("alert")).to_have_text("Node 3 is down")
    expect(page).to_have_title(re.compile("^Node 3 is down"))
    expect(page.locator("#ring .arc.down")).to_have_count(1)
    expect(page.locator("#location li", has_text="Node 3")).to_contain_text("Down")
    banner = health.locator(".banner", has_text="Node 3 is down")
    commands = banner.locator("code").all_inner_texts()
    text = first.cli("status")
    assert "--replace 3" in commands[1] and all(command in text for command in commands)
    # The write goes to another node than the one that serves the page.
    first.cli("put", "oak", "600")
    expect(page.locator("#nodes")).to_contain_text("1 / 0")
    expect(page.locator("#chart-latency polyline.series-0").first).to_be_attached()

    third.start()
    expect(health).to_contain_text("The cluster is healthy")
    # The refreshes have not disturbed the user.
    expect(page.get_by_label("Find a partition key")).to_be_focused()

    second.kill()
    expect(connection.get_by_role("alert")).to_contain_text("No connection to node 2")
    expect(page.locator("#age")).not_to_have_text(page.locator("#age").inner_text())
    expect(health).not_to_contain_text("healthy")
    links = [link.get_attribute("href") for link in connection.get_by_role("link").all()]
    assert links == [first.console_url, third.console_url]
    # The last data stays usable.
    page.get_by_label("Filter nodes").fill("dc1/c")
    expect(page.locator("#nodes tbody .node-name")).to_have_text(["Node 3"])

    second.start()
    expect(connection).to_be_empty()
    expect(health).to_contain_text("The cluster is healthy")
