"""Tokens, TLS, hostile names and pages of other origins."""

import signal
import subprocess
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from playwright.sync_api import Page, expect

from chromium import REBOUND_HOST
from launcher import PROGRAM, Cluster, attempt

MARKUP = '"><img src=x onerror=alert(1)>'


def new_token(*arguments: str) -> tuple[str, str]:
    """Returns the secret of a token, and its entry for the token file."""
    result = attempt(PROGRAM, "token", *arguments)
    result.check_returncode()
    return result.stderr.split()[-1], result.stdout


def test_sign_in_over_tls_lasts_until_the_token_is_revoked(
    page: Page, cluster: Cluster, tmp_path: Path
) -> None:
    viewer, viewer_entry = new_token("viewer", "--permissions", "read")
    shop, shop_entry = new_token("shop", "--permissions", "admin")
    shop_entry += 'keyspaces = ["default"]\n'
    tokens, certificate, key = (tmp_path / name for name in ("tokens.toml", "node.crt", "node.key"))
    tokens.write_text(viewer_entry + shop_entry)
    openssl = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node"
    subprocess.run([*openssl.split(), "-keyout", key, "-out", certificate], check=True)
    node = cluster.add(
        *("--tokens", str(tokens), "--cluster", "secret-forest", "--tls-key", str(key)),
        *("--tls-certificate", str(certificate), "--tls-peer-ca", str(certificate)),
    )
    assert node.console_url.startswith("https://")
    page.goto(node.console_url)
    field, error = page.get_by_label("Access token"), page.locator("#sign-in-error")
    for secret, message in [("guess", "not valid"), (shop, "lacks the required permission")]:
        field.fill(secret)
        field.press("Enter")
        expect(error).to_contain_text(message)
        assert "secret-forest" not in page.content()
    field.fill(viewer)
    field.press("Enter")
    expect(page.locator("#cluster")).to_have_text("secret-forest")
    page.reload()
    expect(page.locator("#cluster")).to_have_text("secret-forest")
    assert viewer not in page.url and page.context.cookies() == []

    tokens.write_text(shop_entry)
    node.send_signal(signal.SIGHUP)
    expect(field).to_be_visible()
    assert "secret-forest" not in page.content()
    assert page.evaluate("sessionStorage.length") == 0


def test_names_and_keys_stay_text(page: Page, cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.add("--cluster", MARKUP, "--datacenter", MARKUP, "--rack", f"\u202e{MARKUP}")
    node.cli("keyspace", "create", MARKUP, "--tablets", "4")
    page.goto(node.console_url)
    page.get_by_label("Keyspace", exact=False).and_(page.locator("select")).select_option(
        label=MARKUP
    )
    page.get_by_label("Find a partition key").fill(MARKUP)
    page.keyboard.press("Enter")
    expect(page.locator("#ring")).to_contain_text("nodes 1")

    rows = tmp_path / "rows.csv"
    quoted = MARKUP.replace('"', '""')
    rows.write_text("key,sort,value\n" + "".join(f'"{quoted}",{i},v\n' for i in range(2000)))
    hot_key = page.locator("#hot-spots code")
    for _ in range(300):
        node.cli("import", str(rows), "--keyspace", MARKUP)
        if hot_key.count() > 0:
            break
        page.wait_for_timeout(300)
    expect(hot_key).to_have_text(MARKUP)
    for view in ["cluster", "topology", "nodes", "keyspaces", "location"]:
        expect(page.locator(f"#{view}")).to_contain_text(MARKUP)
    expect(page.locator("#topology h4")).to_have_text(rf"\xe2\x80\xae{MARKUP}")
    expect(page.locator("img")).to_have_count(1)


def test_other_origins_cannot_read_or_frame_the_console(
    page: Page, cluster: Cluster, tmp_path: Path
) -> None:
    node = cluster.add("--cluster", "secret-forest")
    site = tmp_path / "site"
    site.mkdir()
    (site / "index.html").write_text(f'<iframe src="{node.console_url}"></iframe>')
    handler = partial(SimpleHTTPRequestHandler, directory=str(site))
    fetch = """([url, options]) =>
        fetch(url, options).then(response => response.status, () => "blocked")"""
    snapshot = f"{node.console_url}api/snapshot"
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page.goto(f"http://127.0.0.1:{server.server_port}/")
        server.shutdown()
    # This shows that the page can reach the node, so the guards cause the failures below.
    assert page.evaluate(fetch, [f"http://{node.address}/healthz", {"mode": "no-cors"}]) == 0
    for options in [{}, {"mode": "no-cors"}, {"headers": {"Authorization": "Bearer x"}}]:
        assert page.evaluate(fetch, [snapshot, options]) == "blocked"
    assert page.frames[1].url.startswith("chrome-error:")

    # After DNS rebinding, a foreign page has the same origin as the node.
    page.goto(f"http://{REBOUND_HOST}:{node.port}/healthz")
    assert page.evaluate(fetch, ["/healthz", {}]) == 200
    assert page.evaluate(fetch, ["/console/api/snapshot", {}]) == 421
    call = {"method": "POST", "headers": {"Content-Type": "application/grpc"}, "body": "\0" * 5}
    assert page.evaluate(fetch, ["/treering.v1.Admin/Status", call]) == 403
