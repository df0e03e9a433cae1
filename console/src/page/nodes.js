// The nodes by datacenter and rack, as tiles that select a node.

import { byId, closestWith, html, update } from "./dom.js";
import {
  badge,
  bytes,
  meter,
  nodeName,
  nodeStyle,
  percent,
  plural,
  rate,
  stateBadge,
  userText,
} from "./format.js";

/** With more nodes, a tile shows only the ID, the state and the CPU use. */
const LARGE_TILE_COUNT_MAX = 9;

/** @param {ClusterNode} node @param {number | null} leader */
export function roleBadge(node, leader) {
  return node.id === leader ? badge("Leader", "info") : node.is_voter && badge("Voter");
}

/** @param {ClusterNode} node */
export function diskRatio({ report }) {
  return report?.disk_capacity_bytes ? report.disk_bytes / report.disk_capacity_bytes : null;
}

/** @param {NodeReport | null} report */
export function memtableBytes(report) {
  return report?.storage?.memtable_bytes ?? null;
}

/** @param {ClusterNode[]} nodes @param {"datacenter" | "rack"} field */
function groupBy(nodes, field) {
  const groups = [...Map.groupBy(nodes, (node) => node[field])];
  return groups.sort(([one], [other]) => one.localeCompare(other, "en", { numeric: true }));
}

/** @param {Snapshot} snapshot @param {number | null} selected */
export function renderTopology({ nodes, leader }, selected) {
  const isCompact = nodes.length > LARGE_TILE_COUNT_MAX;
  // The tiles are one stop for the Tab key. The arrow keys move between them.
  const tabStop = selected ?? nodes[0]?.id;
  const tile = (/** @type {ClusterNode} */ node) => {
    const role = node.id === leader ? "leader" : node.is_voter && "voter";
    const cpu = `CPU ${percent(node.report?.cpu_ratio)}`;
    const disk = `${bytes(node.report?.disk_bytes)} on disk`;
    const label = [`Node ${node.id}`, node.state, role, cpu, disk].filter(Boolean).join(", ");
    const attributes = {
      type: "button",
      class: ["tile", node.state, role].filter(Boolean).join(" "),
      style: nodeStyle(node.id),
      tabindex: node.id === tabStop ? 0 : -1,
      "data-node": node.id,
      "aria-pressed": String(node.id === selected),
      "aria-label": isCompact && label,
      title: isCompact && label,
    };
    const content = isCompact ? [node.id, meter(node.report?.cpu_ratio)] : largeTile(node, leader);
    return html("button", attributes, content);
  };
  const datacenters = groupBy(nodes, "datacenter").map(([datacenter, members]) => {
    const racks = groupBy(members, "rack").map(([rack, members]) =>
      html(
        "div",
        { class: "rack" },
        html("h4", {}, userText(rack)),
        html("div", { class: "tiles" }, members.map(tile)),
      ),
    );
    const size = html("span", { class: "muted" }, plural(members.length, "node"));
    return html(
      "div",
      { class: "datacenter" },
      html("h3", {}, userText(datacenter), " ", size),
      html("div", { class: "racks" }, racks),
    );
  });
  const key = "Bars show CPU use. ★ leader, ◆ voter, ✕ down, ! degraded, dashed: draining.";
  byId("topology").classList.toggle("compact", isCompact);
  update(byId("topology"), datacenters, isCompact && html("p", { class: "muted" }, key));
}

/** @param {ClusterNode} node @param {number | null} leader */
function largeTile(node, leader) {
  const { report } = node;
  /** @param {string} label @param {string} value */
  const line = (label, value) =>
    html("span", { class: "split" }, html("span", { class: "muted" }, label), value);
  return [
    html("span", { class: "split" }, nodeName(node.id), stateBadge(node)),
    html("span", { class: "split" }, html("span", { class: "muted" }, "Role"), [
      roleBadge(node, leader) || "Non-voter",
    ]),
    line("Requests/s", rate(report?.requests_per_s)),
    line("CPU", percent(report?.cpu_ratio)),
    meter(report?.cpu_ratio),
    line("Disk", bytes(report?.disk_bytes)),
    meter(diskRatio(node)),
    line("Memtables", bytes(memtableBytes(report))),
  ];
}

byId("topology").addEventListener("keydown", (event) => {
  const steps = { ArrowLeft: -1, ArrowUp: -1, ArrowRight: 1, ArrowDown: 1 };
  const [step, current] = [Reflect.get(steps, event.key), closestWith(event, "node")];
  if (step === undefined || !current) return;
  event.preventDefault();
  /** @type {HTMLElement[]} */
  const tiles = [...byId("topology").querySelectorAll("button")];
  tiles.at((tiles.indexOf(current) + step) % tiles.length)?.focus();
});
