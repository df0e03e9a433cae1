// Draws the token ring of a keyspace, and lists its moves in progress.
//
// Tokens increase clockwise from the top. Each band holds one replica of every tablet.

import { byId, html, svg, update } from "./dom.js";
import { count, duration, nodeStyle, plural, swatch } from "./format.js";

const OUTER_RADIUS = 132;
const INNER_RADIUS = 72;
/** The maximum number of moves in the list. The ring marks the others too. */
const MOVE_COUNT_MAX = 4;

/**
 * @typedef {object} RingView
 * @property {Keyspace} keyspace
 * @property {Ring} ring
 * @property {Set<number>} down The nodes that are down.
 * @property {number | null} selectedNode
 * @property {Tablet | null} markedTablet The tablet of the key that the user looked up.
 */

/** @type {RingView | null} */
let view = null;
/** The index of the segment under the pointer.
 * @type {number | null} */
let hovered = null;

/** @param {number} radius @param {number} turns */
function point(radius, turns) {
  const angle = 2 * Math.PI * turns;
  return `${(radius * Math.sin(angle)).toFixed(2)} ${(-radius * Math.cos(angle)).toFixed(2)}`;
}

/** Returns the path of a sector between two radii.
 * @param {number} inner @param {number} outer @param {number} from @param {number} to */
function sector(inner, outer, from, to) {
  // Two arcs per side, because one cannot be a full circle.
  const middle = (from + to) / 2;
  const arc = (/** @type {number} */ radius, /** @type {number} */ turns) =>
    `A${radius} ${radius} 0 0 ${radius === outer ? 1 : 0} ${point(radius, turns)}`;
  const outside = `M${point(outer, from)}${arc(outer, middle)}${arc(outer, to)}`;
  return `${outside}L${point(inner, to)}${arc(inner, middle)}${arc(inner, from)}Z`;
}

/** @param {RingView | null} newView Null if there is no ring to show yet. */
export function renderRing(newView) {
  view = newView;
  update(byId("ring"), view && drawing(view));
  update(byId("moves"), view && moves(view));
}

/** @param {RingView} view */
function drawing({ keyspace, ring, down, selectedNode, markedTablet }) {
  const { segments } = ring;
  const bandCount = Math.max(1, ...segments.map((tablet) => tablet.replicas.length));
  const band = (OUTER_RADIUS - INNER_RADIUS) / bandCount;
  /** One path per node keeps the number of elements small.
   * @type {Map<number, string>} */
  const paths = new Map();
  let [moving, borders] = ["", ""];
  segments.forEach((tablet, index) => {
    const [from, to] = [index / segments.length, (index + 1) / segments.length];
    // Sorting keeps a node in the same band wherever possible, which makes its share visible.
    tablet.replicas
      .toSorted((one, other) => one - other)
      .forEach((id, position) => {
        const outer = OUTER_RADIUS - position * band;
        paths.set(id, (paths.get(id) ?? "") + sector(outer - band * 0.88, outer, from, to));
      });
    borders += `M${point(INNER_RADIUS, from)}L${point(OUTER_RADIUS, from)}`;
    if (tablet.moves_to.length > 0) moving += sector(OUTER_RADIUS + 3, OUTER_RADIUS + 9, from, to);
  });
  const arcs = [...paths].map(([id, d]) => {
    const isDimmed = selectedNode !== null && selectedNode !== id;
    const classes = ["arc", down.has(id) && "down", isDimmed && "dimmed"].filter(Boolean);
    return svg("path", { d, class: classes.join(" "), style: nodeStyle(id) });
  });

  const tablet = (hovered === null ? null : segments[hovered]) ?? markedTablet;
  const turns = tablet ? (tablet.id + 0.5) / ring.tablets : 0;
  const needle = `M${point(INNER_RADIUS - 4, turns)}L${point(OUTER_RADIUS + 12, turns)}`;
  const [heading, note] = tablet
    ? [`Tablet ${tablet.id}`, `nodes ${tablet.replicas.join(", ")}`]
    : [plural(ring.tablets, "tablet"), plural(bandCount, "replica")];
  const label = `Token ring of ${keyspace.name}: ${plural(ring.tablets, "tablet")}`;
  const hatch = { id: "hatch", width: 5, height: 5, patternUnits: "userSpaceOnUse" };
  return svg(
    "svg",
    { viewBox: "-146 -146 292 292", role: "img", "aria-label": label },
    svg(
      "pattern",
      { ...hatch, patternTransform: "rotate(45)" },
      svg("rect", { width: 1.5, height: 5 }),
    ),
    arcs,
    svg("path", {
      d: borders,
      class: "borders",
      "stroke-width": Math.min(1.5, 80 / segments.length),
    }),
    svg("path", { d: moving, class: "moving" }),
    tablet && ["needle-halo", "needle"].map((name) => svg("path", { d: needle, class: name })),
    svg("text", { class: "heading", y: -2 }, heading),
    svg("text", { y: 17 }, note),
  );
}

/** Describes the replicas that leave a moving tablet, and those that join it.
 * @param {Tablet} tablet */
export function describeMove({ replicas, moves_to, is_switched }) {
  const leaving = replicas.filter((id) => !moves_to.includes(id));
  const joining = moves_to.filter((id) => !replicas.includes(id));
  /** @param {number[]} ids */
  const list = (ids) =>
    ids.map((id) => [html("span", { class: "node-name" }, swatch(id), id), " "]);
  return [
    leaving.length > 0 && ["from ", list(leaving)],
    joining.length > 0 && ["to ", list(joining)],
    is_switched && "(copied)",
  ];
}

/** @param {RingView} view */
function moves({ keyspace, ring, down }) {
  const moving = ring.segments.filter((tablet) => tablet.moves_to.length > 0);
  const timeLeft = keyspace.moves_left_s ? `About ${duration(keyspace.moves_left_s)} left` : "";
  const items = moving
    .slice(0, MOVE_COUNT_MAX)
    .map((tablet) => html("li", {}, `Tablet ${tablet.id} `, describeMove(tablet)));
  const perSegment = ring.tablets / ring.segments.length;
  const notes = [
    "Each band is one replica, coloured by its node.",
    down.size > 0 && "Hatched replicas are down.",
    moving.length > 0 && "Marks outside the ring are moves in progress.",
    perSegment > 1 && `The ring shows 1 of every ${count(perSegment)} tablets.`,
    keyspace.engine === "local" && "This keyspace is local: each node has its own entries.",
  ];
  const heading =
    keyspace.moves_left > 0
      ? `${plural(keyspace.moves_left, "tablet")} to move`
      : "No moves in progress";
  return [
    html("h3", {}, heading),
    keyspace.moves_left > 0 && html("div", { class: "muted" }, timeLeft),
    items.length > 0 && html("ul", {}, items),
    html("p", { class: "muted" }, notes.filter(Boolean).join(" ")),
  ];
}

/** @param {number | null} index */
function hover(index) {
  if (index === hovered) return;
  hovered = index;
  renderRing(view);
}

byId("ring").addEventListener("pointerleave", () => hover(null));
byId("ring").addEventListener("pointermove", (event) => {
  const box = byId("ring").getBoundingClientRect();
  const x = event.clientX - box.left - box.width / 2;
  const y = event.clientY - box.top - box.height / 2;
  const turns = (Math.atan2(x, -y) / (2 * Math.PI) + 1) % 1;
  const isOnRing = Math.hypot(x, y) > box.width * 0.24 && Math.hypot(x, y) < box.width / 2;
  hover(view && isOnRing ? Math.floor(turns * view.ring.segments.length) : null);
});
