// The top of the page: the connection, the problems with their remedies, and the key figures.

import { consoleUrl } from "./api.js";
import { byId, closestWith, html, update } from "./dom.js";
import { bytes, clockTime, count, duration, percent, plural, sum } from "./format.js";
import { memtableBytes } from "./nodes.js";

/** The number of lines of a problem that are visible before it is expanded. */
const LINE_COUNT_MAX = 3;
/** The maximum number of links to other consoles. The table of nodes has all of them. */
const LINK_COUNT_MAX = 6;

/**
 * @param {Snapshot | null} snapshot The last data.
 * @param {number} receivedAtMs
 * @param {string | null} failure Why the last request failed, if it did.
 */
export function renderConnection(snapshot, receivedAtMs, failure) {
  const name = snapshot ? `node ${snapshot.node}` : "the node";
  const status = failure ? "Disconnected" : snapshot && `Live from ${name}`;
  update(byId("link"), status && html("span", { class: failure ? "lost" : "live" }, status));
  document.body.classList.toggle("stale", failure !== null);
  if (failure === null) return update(byId("connection"));

  const age = duration((Date.now() - receivedAtMs) / 1000);
  const others = snapshot?.nodes.filter((node) => node.id !== snapshot.node && node.report) ?? [];
  const links = others.slice(0, LINK_COUNT_MAX).map((node) => {
    const href = consoleUrl(node);
    return href && html("a", { class: "button", href }, `Node ${node.id} at ${node.address}`);
  });
  const banner = html(
    "div",
    { class: "banner critical" },
    html("h2", { role: "alert" }, `No connection to ${name}, which serves this page`),
    html(
      "p",
      {},
      snapshot && [
        "The data below is ",
        html("strong", { id: "age" }, `${age} old`),
        `, from ${clockTime(receivedAtMs)}. `,
      ],
      `The last request failed: ${failure}. The page reconnects by itself.`,
    ),
    links.length > 0 && html("p", { class: "links" }, "Open another console:", links),
  );
  update(byId("connection"), banner);
}

/** @param {Snapshot} snapshot @param {boolean} isStale */
export function renderHealth(snapshot, isStale) {
  const { problems } = snapshot;
  const banners = problems.map(problemBanner);
  // Old data cannot show that the cluster is healthy.
  const health = problems.length > 0 ? banners : !isStale && healthyBanner(snapshot);
  update(byId("health"), health, snapshot.upgrade && upgradeBanner(snapshot.upgrade));
  const state = isStale ? "Disconnected" : problems[0]?.title;
  document.title = [state, snapshot.cluster, "Treering console"].filter(Boolean).join(" · ");
  update(byId("cluster"), snapshot.cluster);
  update(byId("summary"), summary(snapshot));
}

/** @param {Snapshot} snapshot */
function healthyBanner({ nodes, keyspaces }) {
  const waiting = nodes.filter((node) => !node.report).length;
  const moves = sum(keyspaces.map((keyspace) => keyspace.moves_left));
  const [tone, title] =
    waiting > 0
      ? ["info", `Waiting for ${plural(waiting, "node")} to respond`]
      : ["good", "The cluster is healthy"];
  const detail = moves > 0 ? `Rebalancing: ${plural(moves, "tablet")} to move.` : "";
  return html(
    "div",
    { class: `banner inline ${tone}` },
    html("h2", { role: "status" }, title),
    html("p", {}, waiting === 0 && "All nodes are up, and the metadata has a leader. ", detail),
  );
}

/** @param {string} text */
function upgradeBanner(text) {
  // The odd parts are commands.
  const parts = text.split("`").map((part, index) => (index % 2 ? html("code", {}, part) : part));
  const title = html("h2", {}, "Upgrade in progress");
  return html("div", { id: "upgrade", class: "banner inline info" }, title, html("p", {}, parts));
}

/** @param {Problem} problem */
function problemBanner({ severity, title, effects, reports, remedies }) {
  const lines = [...effects, ...reports].map((line) => html("p", {}, line));
  const more = lines.splice(LINE_COUNT_MAX);
  const rows = remedies.map(({ purpose, command }) => [
    html("dt", {}, purpose),
    html(
      "dd",
      {},
      html("code", {}, command),
      html(
        "button",
        { type: "button", "data-copy": true, "aria-label": `Copy ${command}` },
        "Copy",
      ),
    ),
  ]);
  return html(
    "div",
    { class: `banner ${severity}` },
    html("h2", { role: "alert" }, title),
    lines,
    more.length > 0 && html("details", {}, html("summary", {}, `${more.length} more`), more),
    html("dl", { class: "remedies" }, rows),
  );
}

/** @param {Snapshot} snapshot */
function summary({ nodes, keyspaces, leader, epoch }) {
  const reports = nodes.flatMap((node) => node.report ?? []);
  const downCount = nodes.filter((node) => node.state === "down").length;
  const voters = nodes.filter((node) => node.is_voter).map((node) => node.id);
  const cpu = reports.flatMap((report) => report.cpu_ratio ?? []);
  const datacenters = new Set(nodes.map((node) => node.datacenter));
  const moves = sum(keyspaces.map((keyspace) => keyspace.moves_left));
  const figures = [
    [
      "Nodes up",
      `${nodes.length - downCount} of ${nodes.length}`,
      `in ${plural(datacenters.size, "datacenter")}`,
    ],
    [
      "Metadata leader",
      leader === null ? "None" : `Node ${leader}`,
      `voters ${voters.join(", ")} · epoch ${epoch}`,
    ],
    [
      "Mean CPU",
      percent(cpu.length > 0 ? sum(cpu) / cpu.length : null),
      `busiest node ${percent(cpu.length > 0 ? Math.max(...cpu) : null)}`,
    ],
    [
      "On disk",
      bytes(sum(reports.map((report) => report.disk_bytes))),
      `and ${bytes(sum(reports.map((report) => memtableBytes(report) ?? 0)))} in memtables`,
    ],
    [
      "Tablets",
      count(sum(keyspaces.map((keyspace) => keyspace.tablets))),
      moves > 0 ? `${count(moves)} to move` : "no pending moves",
    ],
  ];
  return figures.map(([label, value, note]) =>
    html("div", {}, html("dt", {}, label), html("dd", {}, value), html("dd", {}, note)),
  );
}

byId("health").addEventListener("click", async (event) => {
  const button = closestWith(event, "copy");
  const code = button?.previousElementSibling;
  if (!button || !code) return;
  getSelection()?.selectAllChildren(code);
  try {
    await navigator.clipboard.writeText(code.textContent ?? "");
    // The next refresh restores the label.
    update(button, "Copied");
  } catch {
    // Browsers offer the clipboard only to secure origins. The command is selected instead.
    update(button, "Selected");
  }
});
