// Finds the tablet and the replicas of a key that the user types.

import { locateKey, RequestError } from "./api.js";
import { byId, html, update } from "./dom.js";
import { nodeName, stateBadge, userText } from "./format.js";
import { describeMove } from "./ring.js";

/** @typedef {{text: string, isHex: boolean}} Query */
/** @typedef {{query: Query, location: KeyLocation} | {error: string}} Lookup */

/** @returns {Query} */
export function readQuery() {
  const [key, isHex] = /** @type {HTMLInputElement[]} */ ([byId("key"), byId("key-is-hex")]);
  return { text: key?.value ?? "", isHex: isHex?.checked ?? false };
}

/** @param {number} keyspaceId @param {Query} query @returns {Promise<Lookup>} */
export async function lookUp(keyspaceId, query) {
  if (query.isHex && !/^([\da-f]{2})+$/i.test(query.text)) {
    return { error: "A hexadecimal key needs 2 digits from 0-9 and a-f for each byte." };
  }
  const fromHex = () => Uint8Array.from(query.text.match(/../g) ?? [], (it) => parseInt(it, 16));
  try {
    const key = new Blob([query.isHex ? fromHex() : query.text]);
    return { query, location: await locateKey(keyspaceId, key) };
  } catch (error) {
    if (!(error instanceof RequestError)) throw error;
    return { error: `The lookup failed: ${error.message}.` };
  }
}

/** @param {Lookup | null} lookup @param {ClusterNode[]} nodes @param {string} [engine] */
export function renderLookup(lookup, nodes, engine) {
  if (lookup === null || "error" in lookup) {
    return update(byId("location"), lookup && html("p", { class: "error" }, lookup.error));
  }
  if (engine === "local") {
    const text = "Each node has its own entries of this keyspace.";
    return update(byId("location"), html("p", {}, text));
  }
  const { token, tablet } = lookup.location;
  const replicas = tablet.replicas.map((id) => {
    const node = nodes.find((node) => node.id === id);
    const place = node && userText(`${node.datacenter}/${node.rack}`);
    return html("li", {}, nodeName(id), " ", place, " ", node && stateBadge(node));
  });
  const { text } = lookup.query;
  const key = html("code", {}, userText(text.length > 64 ? `${text.slice(0, 64)}…` : text));
  update(
    byId("location"),
    html("h3", {}, key, ` is in tablet ${tablet.id}`),
    html("p", { class: "muted" }, `Token ${token}`),
    html("ul", { "aria-label": "Replicas" }, replicas),
    tablet.moves_to.length > 0 && html("p", {}, "Moving ", describeMove(tablet)),
  );
}
