// The archive: its target, its problems, and the times to which each keyspace can be restored.

import { byId, html, update } from "./dom.js";
import { badge, bytes, duration, MISSING, plural, userText } from "./format.js";
import { table } from "./tables.js";

/** Formats a period with exact times, which `treering restore --at` accepts.
 * @param {number} firstMs @param {number} lastMs */
const period = (firstMs, lastMs) =>
  `${new Date(firstMs).toISOString()} to ${new Date(lastMs).toISOString()}`;

/** @param {Snapshot} snapshot */
export function renderArchive({ archive }) {
  if (archive === null) {
    const command = html("code", {}, "treering archive start TARGET");
    const hint = " To back the cluster up continuously, run ";
    return update(byId("archive"), html("p", { class: "inset" }, badge("Off"), hint, command));
  }
  update(
    byId("archive"),
    html("div", { class: "inset" }, summary(archive)),
    table(columns(archive), archive.keyspaces, { empty: "No keyspace is archived yet." }),
  );
}

/** @param {Archive} archive */
function summary(archive) {
  const { is_running, target, problems, omitted_keyspaces } = archive;
  const health = problems.length > 0 ? badge("Degraded", "warning") : badge("Running", "good");
  const details = [
    `Keeps ${duration(archive.keep_ms / 1000)}`,
    `up to ${bytes(archive.bandwidth_bytes)}/s per node`,
    `backlog ${bytes(archive.backlog_bytes)}`,
  ];
  const omitted = omitted_keyspaces.map((name, index) => [index > 0 && ", ", userText(name)]);
  return [
    html("p", {}, is_running ? health : badge("Stopped"), " ", html("code", {}, userText(target))),
    problems.map((problem) => html("p", { class: "error" }, problem)),
    is_running && html("p", { class: "muted" }, details.join(" · ")),
    omitted.length > 0 && html("p", { class: "muted" }, "Not archived: ", omitted),
  ];
}

/** @param {Archive} archive @returns {import("./tables.js").Column<ArchivedKeyspace>[]} */
function columns({ keyspaces, interval_ms, now_ms }) {
  const startMs = Math.min(now_ms - 1, ...keyspaces.flatMap((it) => it.windows[0]?.first_ms ?? []));
  const schedule = `Every ${duration(interval_ms / 1000)}`;
  return [
    {
      title: "Keyspace",
      cell: (it) => [
        html("strong", {}, userText(it.name)),
        it.is_dropped && [" ", badge("Dropped")],
      ],
    },
    { title: "Backup", cell: (it) => (it.is_continuous ? "Continuous" : schedule) },
    { title: "Restorable", cell: restorable },
    {
      title: `Last ${duration((now_ms - startMs) / 1000)}`,
      cell: (it) => timeline(it, startMs, now_ms),
    },
    {
      title: "Lag",
      hint: "The recent writes that the archive may lack",
      kind: "number",
      cell: (it) => duration(it.lag_s),
    },
    {
      title: "Size",
      hint: "The last complete copy",
      kind: "number",
      cell: (it) => [
        it.pending_percent !== null && [badge(`Copying, ${it.pending_percent}%`, "info"), " "],
        it.windows.length > 0 ? bytes(it.base_bytes) : MISSING,
      ],
    },
  ];
}

/** @param {ArchivedKeyspace} keyspace */
function restorable({ windows, is_continuous, protected_ms }) {
  const [first, last] = [windows[0], windows.at(-1)];
  if (!first || !last) return html("span", { class: "muted" }, "No complete copy");
  const holes = windows.flatMap(({ last_ms }, index) => {
    const next = windows[index + 1];
    return next ? html("p", {}, period(last_ms, next.first_ms)) : [];
  });
  const label = html("summary", {}, badge(`Except ${plural(holes.length, "hole")}`, "warning"));
  return [
    period(first.first_ms, last.last_ms),
    !is_continuous &&
      html("p", { class: "muted" }, `Last backup: ${new Date(protected_ms).toISOString()}`),
    holes.length > 0 && html("details", {}, label, holes),
  ];
}

/** Draws the windows up to the last archived write. Their times are always printed beside it.
 * @param {ArchivedKeyspace} keyspace @param {number} startMs @param {number} endMs */
function timeline({ windows, protected_ms }, startMs, endMs) {
  const share = (/** @type {number} */ ms) => `${((100 * ms) / (endMs - startMs)).toFixed(1)}%`;
  const bars = windows.map(({ first_ms, last_ms }) => {
    const right = share(endMs - Math.max(first_ms, Math.min(last_ms, protected_ms)));
    return html("span", { style: `inset: 0 ${right} 0 ${share(first_ms - startMs)}` });
  });
  return html("div", { class: "timeline" }, bars);
}
