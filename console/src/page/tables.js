// The tables of nodes, keyspaces, LSM levels, hot keys, events and the autoscaler's decisions.

import { consoleUrl } from "./api.js";
import { byId, html, update } from "./dom.js";
import {
  badge,
  bytes,
  count,
  duration,
  latency,
  MISSING,
  meter,
  nodeName,
  percent,
  plural,
  rate,
  stateBadge,
  sum,
  userText,
} from "./format.js";
import { diskRatio, memtableBytes, roleBadge } from "./nodes.js";

/**
 * @template T
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: T) => import("./dom.js").Child} cell
 * @property {string} [hint] Explains the title.
 * @property {string} [kind] The class of the cells: "number" or "wrap".
 * @property {(row: T) => number | null | undefined} [rank] Makes the column sortable.
 */

/**
 * @template T
 * @param {Column<T>[]} columns
 * @param {T[]} rows
 * @param {{empty: string, sortedBy?: string | null, isSelected?: (row: T) => boolean}} options
 */
export function table(columns, rows, { empty, sortedBy, isSelected }) {
  if (rows.length === 0) return html("p", { class: "empty" }, empty);
  const heads = columns.map(({ title, hint, kind, rank }) =>
    html(
      "th",
      { scope: "col", class: kind, title: hint, "aria-sort": title === sortedBy && "descending" },
      rank ? html("button", { type: "button", "data-sort": title }, title) : title,
    ),
  );
  const rank = columns.find((column) => column.title === sortedBy)?.rank;
  const sorted = rank ? rows.toSorted((a, b) => (rank(b) ?? -1) - (rank(a) ?? -1)) : rows;
  const body = sorted.map((row) =>
    html(
      "tr",
      { class: isSelected?.(row) && "selected" },
      columns.map(({ cell, kind }) => html("td", { class: kind }, cell(row))),
    ),
  );
  return html("table", {}, html("thead", {}, html("tr", {}, heads)), html("tbody", {}, body));
}

/**
 * Returns a sortable column with one figure of each node's report.
 * @param {string} title
 * @param {(report: NodeReport) => number | null} value
 * @param {(value: number | null) => string} format
 * @param {string} [hint]
 * @returns {Column<ClusterNode>}
 */
function reported(title, value, format, hint) {
  const rank = (/** @type {ClusterNode} */ node) => node.report && value(node.report);
  return { title, hint, kind: "number", rank, cell: (node) => format(rank(node)) };
}

/**
 * Renders the tables that have a row for each node.
 * @param {Snapshot} snapshot
 * @param {{filter: string, sortedBy: string | null, selectedNode: number | null}} choices
 */
export function renderNodeTables(snapshot, { filter, sortedBy, selectedNode }) {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (/** @type {ClusterNode} */ node) => {
    const text = `node ${node.state} ${node.datacenter}/${node.rack} ${node.address}`.toLowerCase();
    // A short number is an ID. As text, it would match most addresses.
    const isId = (/** @type {string} */ word) => /^\d{1,3}$/.test(word);
    return words.every((word) => String(node.id) === word || (!isId(word) && text.includes(word)));
  };
  const urgency = (/** @type {ClusterNode} */ node) => ["degraded", "down"].indexOf(node.state);
  const nodes = snapshot.nodes.filter(matches).sort((a, b) => urgency(b) - urgency(a));
  const options = {
    empty: "No node matches the filter.",
    sortedBy,
    isSelected: (/** @type {ClusterNode} */ node) => node.id === selectedNode,
  };
  update(byId("nodes"), table(nodeColumns(snapshot), nodes, options));
  update(byId("storage"), table(storageColumns(snapshot.nodes), nodes, options));
}

/** @param {Snapshot} snapshot @returns {Column<ClusterNode>[]} */
function nodeColumns({ nodes, leader }) {
  const replicaCount = Math.max(1, sum(nodes.map((node) => node.replicas)));
  const reports = nodes.flatMap((node) => node.report ?? []);
  /** @type {(Column<ClusterNode> | false)[]} */
  const columns = [
    { title: "Node", cell: (node) => nodeName(node.id) },
    {
      title: "State",
      cell: (node) => [
        stateBadge(node),
        node.down_s !== null && ` for ${duration(node.down_s)}`,
        " ",
        roleBadge(node, leader),
        node.is_in_maintenance && [" ", badge("Maintenance", "info")],
      ],
    },
    { title: "Location", cell: (node) => userText(`${node.datacenter}/${node.rack}`) },
    { title: "Address", cell: (node) => html("a", { href: consoleUrl(node) }, node.address) },
    {
      title: "Owns",
      hint: "Share of all tablet replicas",
      kind: "number",
      rank: (node) => node.replicas,
      cell: (node) => `${((100 * node.replicas) / replicaCount).toFixed(1)}%`,
    },
    reported("CPU", (it) => it.cpu_ratio, percent),
    reported("Requests/s", (it) => it.requests_per_s, rate, "Served as a replica"),
    reported("p99", (it) => it.p99_s, latency, "Latency of the requests of this node's clients"),
    {
      ...reported(
        "Disk",
        (it) => it.disk_bytes,
        bytes,
        "SST and blob files, of the space for them",
      ),
      cell: (node) => [bytes(node.report?.disk_bytes), meter(diskRatio(node))],
    },
    reported("Memtables", memtableBytes, bytes, "Data that is only in memory and in the WAL"),
    {
      ...reported("Hints", (it) => it.hints_stored, count, "Stored / delivered, since startup"),
      cell: ({ report }) =>
        report ? `${count(report.hints_stored)} / ${count(report.hints_delivered)}` : MISSING,
    },
    reports.some((it) => it.substitute_records > 0) &&
      reported("Held", (it) => it.substitute_records, count, "Records held as a substitute"),
    reported("Repair age", (it) => it.repair_age_s, duration, "Time since the oldest repair round"),
    reports.some((it) => it.raft_leaders > 0) &&
      reported("Leads", (it) => it.raft_leaders, count, "Raft tablets that this node leads"),
    reported("Uptime", (it) => it.uptime_s, duration),
    { title: "Release", cell: (node) => node.report?.version ?? MISSING },
  ];
  return columns.filter((column) => column !== false);
}

/** @param {ClusterNode[]} nodes @returns {Column<ClusterNode>[]} */
function storageColumns(nodes) {
  const allLevels = nodes.map((node) => node.report?.storage?.levels ?? []);
  const largest = Math.max(1, ...allLevels.flat().map((level) => level.bytes));
  const levelCount = Math.max(0, ...allLevels.map((levels) => levels.length));
  const levels = Array.from({ length: levelCount }, (_, index) => ({
    ...reported(`L${index}`, (it) => it.storage?.levels[index]?.bytes ?? null, bytes),
    cell: (/** @type {ClusterNode} */ node) => {
      const level = node.report?.storage?.levels[index];
      if (!level?.files) return html("span", { class: "muted" }, level ? "0" : MISSING);
      // Levels grow exponentially, so a linear shade would hide all but the last.
      const style = `--share: ${Math.sqrt(level.bytes / largest).toFixed(2)}`;
      return html(
        "span",
        { class: "level", style },
        `${bytes(level.bytes)} (${count(level.files)})`,
      );
    },
  }));
  return [
    { title: "Node", cell: (node) => nodeName(node.id) },
    reported("Memtables", memtableBytes, bytes),
    ...levels,
    reported("Compaction debt", (it) => it.storage?.debt_bytes ?? null, bytes),
  ];
}

/** @param {Keyspace} keyspace */
function keyspaceState(keyspace) {
  const { unavailable_tablets, under_replicated_tablets, moves_left, split_target } = keyspace;
  if (unavailable_tablets > 0) {
    return badge(`${plural(unavailable_tablets, "tablet")} without a majority`, "critical");
  }
  if (under_replicated_tablets > 0) {
    return badge(`${plural(under_replicated_tablets, "tablet")} under-replicated`, "warning");
  }
  if (moves_left > 0) return badge(`${count(moves_left)} to move`, "info");
  return split_target === null ? badge("Available", "good") : badge("Splitting", "info");
}

/** @param {Keyspace} keyspace */
function tabletCount({ tablets, split_target, has_fixed_tablets }) {
  const target = split_target !== null && split_target > tablets && ` → ${count(split_target)}`;
  const progress = split_target === tablets && ", splitting";
  return [count(tablets), target, has_fixed_tablets && ", fixed", progress];
}

/** @param {Keyspace} keyspace */
function tabletSizes({ tablet_bytes_mean: mean, tablet_bytes_max: max }) {
  return max > 0 ? `${bytes(mean)} / ${bytes(max)}` : bytes(null);
}

/** @type {Column<Keyspace>[]} */
const KEYSPACE_COLUMNS = [
  { title: "Keyspace", cell: (it) => html("strong", {}, userText(it.name)) },
  { title: "State", cell: keyspaceState },
  {
    title: "Engine",
    cell: (it) => [
      it.engine,
      it.is_sloppy && ", sloppy",
      it.is_last_writer_wins && ", last writer wins",
    ],
  },
  { title: "Replication factor", cell: (it) => userText(it.factor) },
  { title: "Tablets", kind: "number", cell: tabletCount },
  { title: "Tablet size", hint: "Mean / largest", kind: "number", cell: tabletSizes },
  {
    title: "On disk",
    hint: "All live replicas, without the data in memtables",
    kind: "number",
    cell: (it) => (it.disk_bytes > 0 ? bytes(it.disk_bytes) : "Nothing flushed"),
  },
  { title: "Repair age", kind: "number", cell: (it) => duration(it.repair_age_s) },
];

const SINCE_STARTUP = "Since each node started";

/** @type {Column<DynamoDbTable>[]} */
const DYNAMODB_COLUMNS = [
  { title: "Table", kind: "wrap", cell: (it) => html("strong", {}, userText(it.name)) },
  { title: "Keyspace", cell: (it) => userText(it.keyspace) },
  {
    title: "State",
    cell: (it) => (it.backfills > 0 ? badge("Building an index", "info") : badge("Active", "good")),
  },
  { title: "Stream", cell: (it) => (it.has_stream ? "On" : "Off") },
  { title: "Indexes", kind: "number", cell: (it) => count(it.indexes) },
  { title: "Index lag", kind: "number", cell: (it) => duration(it.index_lag_s) },
  { title: "Items read", hint: SINCE_STARTUP, kind: "number", cell: (it) => count(it.reads) },
  { title: "Items written", hint: SINCE_STARTUP, kind: "number", cell: (it) => count(it.writes) },
];

/** @param {Snapshot} snapshot */
export function renderDynamoDbTables({ dynamodb: { count: total, tables } }) {
  for (const id of ["dynamodb-card", "dynamodb-link"]) byId(id).hidden = total === 0;
  const part = tables.length < total && `The ${tables.length} most active of `;
  update(byId("dynamodb-count"), part, plural(total, "table"));
  update(byId("dynamodb"), table(DYNAMODB_COLUMNS, tables, { empty: "There are no tables." }));
}

/** @type {Column<HotSpot & {label: import("./dom.js").Child}>[]} */
const HOT_SPOT_COLUMNS = [
  { title: "Key", kind: "wrap", cell: (it) => it.label },
  { title: "Keyspace", cell: (it) => userText(it.keyspace) },
  { title: "Tablet", kind: "number", cell: (it) => it.tablet },
  { title: "Requests/s", kind: "number", cell: (it) => rate(it.requests_per_s) },
  { title: "Nodes", cell: (it) => it.nodes.join(", ") },
];

/** @type {Record<string, "critical" | "warning">} */
const EVENT_TONES = { failed: "critical", error: "critical", warning: "warning" };

/** @type {Column<ClusterEvent>[]} */
const EVENT_COLUMNS = [
  {
    title: "Time",
    cell: (it) =>
      new Date(it.time_ms).toLocaleString([], { dateStyle: "short", timeStyle: "medium" }),
  },
  { title: "Event", cell: (it) => badge(it.kind, EVENT_TONES[it.kind] ?? "plain") },
  { title: "Description", kind: "wrap", cell: (it) => it.text },
];

/** @param {Snapshot} snapshot */
export function renderClusterTables({ keyspaces, hot_keys, hot_tablets, events, autoscaler }) {
  update(byId("events"), table(EVENT_COLUMNS, events, { empty: "There are no events." }));
  update(
    byId("keyspaces"),
    table(KEYSPACE_COLUMNS, keyspaces, { empty: "There are no keyspaces." }),
  );
  const spots = [
    ...hot_keys.map((it) => ({
      ...it,
      label: html("code", {}, userText(it.key), it.is_truncated && "…"),
    })),
    ...hot_tablets.map((it) => ({
      ...it,
      label: html("span", { class: "muted" }, `Whole tablet, ${bytes(it.disk_bytes)}`),
    })),
  ];
  const empty = "No key or tablet receives an outsized share of a node's requests.";
  update(byId("hot-spots"), table(HOT_SPOT_COLUMNS, spots, { empty }));
  update(
    byId("autoscaler"),
    html("div", { class: "inset" }, autoscalerState(autoscaler)),
    table(EVENT_COLUMNS, autoscaler.history, { empty: "It has made no decisions." }),
  );
}

/** @param {Autoscaler} autoscaler */
function autoscalerState(autoscaler) {
  const { mode, step, explanation, min_nodes, max_nodes, target_percent } = autoscaler;
  if (mode === "off" && step === null) {
    const command = html("code", {}, "treering autoscale dry-run --max NODES");
    return html("p", {}, badge("Off"), " To see what it would do, run ", command);
  }
  const size = `${plural(autoscaler.data_nodes, "data node")} (${min_nodes} to ${max_nodes})`;
  const label = { on: "On", "dry-run": "Dry run", off: "Off" }[mode];
  const summary = ` ${size}, aiming for ${target_percent}% CPU`;
  return [
    html("p", {}, badge(label, mode === "on" ? "good" : "info"), summary),
    step !== null && html("p", {}, html("strong", {}, "In progress: "), step),
    explanation !== step && html("p", { class: "muted" }, explanation),
  ];
}
