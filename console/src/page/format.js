// Formats values, and builds the small elements that several views share.

import { html } from "./dom.js";

/** @typedef {number | null | undefined} Figure */

export const MISSING = "–";

const THREE_DIGITS = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });

/** @param {(value: number) => string} format @returns {(value: Figure) => string} */
const orMissing = (format) => (value) => (typeof value === "number" ? format(value) : MISSING);

export const count = orMissing((value) => WHOLE.format(value));

export const rate = orMissing((value) =>
  value < 10 ? String(Math.ceil(value * 10) / 10) : WHOLE.format(value),
);

export const percent = orMissing((ratio) => `${WHOLE.format(ratio * 100)}%`);

export const bytes = orMissing((value) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${THREE_DIGITS.format(value / 1024 ** power)} ${units[power]}`;
});

export const latency = orMissing((seconds) => {
  if (seconds < 1e-3) return `${THREE_DIGITS.format(seconds * 1e6)} µs`;
  if (seconds < 1) return `${THREE_DIGITS.format(seconds * 1e3)} ms`;
  return `${THREE_DIGITS.format(seconds)} s`;
});

export const duration = orMissing((seconds) => {
  if (seconds < 120) return `${Math.floor(seconds)} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
});

/** @param {number} timeMs */
export const clockTime = (timeMs) => new Date(timeMs).toLocaleTimeString();

/** @param {number} number @param {string} noun */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** @param {number[]} numbers */
export const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/**
 * Returns the style that gives an element the colour of a node. The hues omit red, which marks
 * faults. After the chosen ones, steps of the golden ratio keep nearby IDs apart.
 * @param {number} id
 */
export function nodeStyle(id) {
  const hue = [255, 155, 320, 70, 205, 115, 290, 345][id - 1] ?? 70 + ((id * 0.618034) % 1) * 270;
  return `--node: oklch(${[0.62, 0.72, 0.66, 0.76, 0.78][(id - 1) % 5]} 0.13 ${hue.toFixed(0)})`;
}

/** @param {number} id */
export const swatch = (id) => html("span", { class: "swatch", style: nodeStyle(id) });

/** @param {number} id */
export const nodeName = (id) => html("span", { class: "node-name" }, swatch(id), `Node ${id}`);

/** @param {string} text @param {"good" | "warning" | "critical" | "info" | "plain"} [tone] */
export const badge = (text, tone = "plain") => html("span", { class: `badge ${tone}` }, text);

/** Isolates text from a user, whose writing direction must not affect its surroundings.
 * @param {string} text */
export const userText = (text) => html("bdi", { class: "user" }, text);

/** @param {ClusterNode} node */
export function stateBadge(node) {
  if (node.state === "down") return badge("Down", "critical");
  if (node.state === "degraded") return badge("Degraded", "warning");
  if (!node.report) return badge("No data yet");
  if (node.state === "up") return badge("Up", "good");
  return badge(node.state === "draining" ? "Draining" : "Drained", "info");
}

/** A bar that is filled to `ratio`. The figure is always printed beside it.
 * @param {Figure} ratio */
export function meter(ratio) {
  const style = `--fill: ${(Math.min(ratio ?? 0, 1) * 100).toFixed(1)}%`;
  return html("span", { class: (ratio ?? 0) >= 0.9 ? "meter high" : "meter", style });
}
