// Holds the state of the page, polls the node, and connects the controls with the views.

import { fetchRing, fetchSnapshot, hasToken, RequestError, setToken } from "./api.js";
import { renderArchive } from "./archive.js";
import { renderCharts } from "./charts.js";
import { byId, closestWith, html, update } from "./dom.js";
import { renderConnection, renderHealth } from "./health.js";
import { lookUp, readQuery, renderLookup } from "./locate.js";
import { renderTopology } from "./nodes.js";
import { renderRing } from "./ring.js";
import { renderClusterTables, renderDynamoDbTables, renderNodeTables } from "./tables.js";

/** It is shorter than the node's interval. An unchanged snapshot is not sent again. */
const POLL_INTERVAL_MS = 1000;

const state = {
  /** @type {Snapshot | null} */
  snapshot: null,
  receivedAtMs: 0,
  /** Why the last poll failed, if it did.
   * @type {string | null} */
  failure: null,
  isSignInRequired: false,
  /** @type {number | null} */
  keyspaceId: null,
  /** The ring, and the keyspace and epoch for which it was requested.
   * @type {{keyspaceId: number, epoch: number, ring: Ring} | null} */
  placement: null,
  /** The key that the user looked up, which is located again when tablets move.
   * @type {import("./locate.js").Query | null} */
  query: null,
  /** @type {import("./locate.js").Lookup | null} */
  lookup: null,
  /** @type {number | null} */
  selectedNode: null,
  filter: "",
  /** @type {string | null} */
  sortedBy: null,
};

/** @type {HTMLSelectElement} */
const keyspaceSelect = byId("keyspace");
/** @type {HTMLInputElement} */
const tokenInput = byId("token");
/** @type {HTMLInputElement} */
const filterInput = byId("filter");

/** Renders everything except the charts, which depend only on the snapshot. */
function render() {
  const { snapshot, placement, lookup, selectedNode } = state;
  byId("sign-in").hidden = !state.isSignInRequired;
  byId("sign-out").hidden = !hasToken();
  byId("dashboard").hidden = byId("sections").hidden = snapshot === null;
  renderConnection(snapshot, state.receivedAtMs, state.failure);
  if (snapshot === null) return;
  renderHealth(snapshot, state.failure !== null);
  renderTopology(snapshot, selectedNode);
  renderNodeTables(snapshot, state);
  renderClusterTables(snapshot);
  renderDynamoDbTables(snapshot);
  renderArchive(snapshot);
  const selected = snapshot.keyspaces.find(({ id }) => id === state.keyspaceId);
  renderLookup(lookup, snapshot.nodes, selected?.engine);
  update(
    keyspaceSelect,
    snapshot.keyspaces.map(({ id, name }) => html("option", { value: id }, name)),
  );
  if (keyspaceSelect.value !== String(state.keyspaceId)) {
    keyspaceSelect.value = String(state.keyspaceId);
  }
  const keyspace = snapshot.keyspaces.find(({ id }) => id === placement?.keyspaceId);
  const down = new Set(snapshot.nodes.filter((it) => it.state === "down").map((it) => it.id));
  const markedTablet = lookup && "location" in lookup ? lookup.location.tablet : null;
  const ring = keyspace?.id === state.keyspaceId ? placement?.ring : undefined;
  renderRing(keyspace && ring ? { keyspace, ring, down, selectedNode, markedTablet } : null);
}

/** @param {Snapshot} snapshot */
function accept(snapshot) {
  if (!snapshot.keyspaces.some(({ id }) => id === state.keyspaceId)) {
    state.keyspaceId = snapshot.keyspaces[0]?.id ?? null;
    state.lookup = null;
  }
  if (!snapshot.nodes.some(({ id }) => id === state.selectedNode)) state.selectedNode = null;
  state.snapshot = snapshot;
  state.receivedAtMs = Date.now();
  renderCharts(snapshot.charts);
}

/** Fetches the ring and the key's location, if the keyspace or the metadata has changed. */
async function refreshPlacement() {
  const { snapshot, keyspaceId, placement } = state;
  if (snapshot === null || keyspaceId === null) return;
  if (placement?.keyspaceId === keyspaceId && placement.epoch === snapshot.epoch) return;
  try {
    const [ring] = await Promise.all([fetchRing(keyspaceId), refreshLookup()]);
    if (keyspaceId === state.keyspaceId)
      state.placement = { keyspaceId, epoch: snapshot.epoch, ring };
  } catch (error) {
    // The next poll retries, and reports a lost connection or a revoked token.
    if (!(error instanceof RequestError)) throw error;
  }
}

async function refreshLookup() {
  const { keyspaceId, query } = state;
  if (keyspaceId === null || query === null) return;
  const lookup = await lookUp(keyspaceId, query);
  if (keyspaceId === state.keyspaceId && query === state.query) state.lookup = lookup;
}

/** Removes the data from the page, and asks for a token.
 * @param {string} reason */
function requireSignIn(reason) {
  setToken(null);
  Object.assign(state, { snapshot: null, placement: null, query: null, lookup: null });
  Object.assign(state, { failure: null, isSignInRequired: true });
  for (const view of document.querySelectorAll("[data-view]")) view.replaceChildren();
  document.title = "Sign in · Treering console";
  update(byId("sign-in-error"), reason);
  render();
  tokenInput.focus();
}

async function poll() {
  const { snapshot: known, failure: earlierFailure, placement } = state;
  try {
    const snapshot = await fetchSnapshot(known);
    // The user has signed out in the meantime.
    if (state.isSignInRequired) return;
    if (snapshot !== known) accept(snapshot);
    state.failure = null;
    await refreshPlacement();
  } catch (error) {
    if (!(error instanceof RequestError)) throw error;
    if (state.isSignInRequired) return;
    if (error.status === 401) return requireSignIn(hasToken() ? "The token is not valid." : "");
    if (error.status === 403 && hasToken())
      return requireSignIn(`Access denied: ${error.message}.`);
    state.failure = error.message;
  }
  const isUnchanged = state.snapshot === known && state.placement === placement;
  if (!isUnchanged || state.failure !== earlierFailure) render();
}

/** Polls while the page is visible, so that a background tab causes no work in the cluster. */
async function pollForever() {
  try {
    if (!document.hidden && !state.isSignInRequired) await poll();
  } finally {
    setTimeout(pollForever, POLL_INTERVAL_MS);
  }
}

byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  setToken(tokenInput.value.trim());
  tokenInput.value = "";
  state.isSignInRequired = false;
  poll();
});
byId("sign-out").addEventListener("click", () => requireSignIn(""));
keyspaceSelect.addEventListener("change", () => {
  state.keyspaceId = Number(keyspaceSelect.value);
  state.lookup = null;
  refreshPlacement().then(render);
});
byId("locate").addEventListener("submit", (event) => {
  event.preventDefault();
  state.query = readQuery();
  refreshLookup().then(render);
});
filterInput.addEventListener("input", () => {
  state.filter = filterInput.value;
  render();
});
byId("dashboard").addEventListener("click", (event) => {
  const node = closestWith(event, "node")?.dataset.node;
  const column = closestWith(event, "sort")?.dataset.sort;
  if (node) state.selectedNode = state.selectedNode === Number(node) ? null : Number(node);
  if (column) state.sortedBy = state.sortedBy === column ? null : column;
  if (node || column) render();
});
// The age of the data advances even while a request hangs.
setInterval(() => renderConnection(state.snapshot, state.receivedAtMs, state.failure), 1000);
pollForever();
