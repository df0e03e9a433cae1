// Requests to the node that served the page.

/** It exceeds the time for which the node lets a request wait. */
const TIMEOUT_MS = 6000;
const TOKEN_KEY = "treering-token";

/** A request that failed. Its status is 0 if there was no response. */
export class RequestError extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @type {string | null} */
let token = null;
try {
  token = sessionStorage.getItem(TOKEN_KEY);
} catch {
  // Without storage, the user signs in again after a reload.
}

export const hasToken = () => token !== null;

/**
 * Sets or forgets the access token. Session storage, unlike a cookie, belongs to one tab and one
 * port, and the browser never sends it by itself.
 * @param {string | null} secret
 */
export function setToken(secret) {
  token = secret;
  try {
    if (secret === null) sessionStorage.removeItem(TOKEN_KEY);
    else sessionStorage.setItem(TOKEN_KEY, secret);
  } catch {
    // Without storage, the token lasts until the page is reloaded.
  }
}

/**
 * Returns the JSON of a response, or null if it is unchanged.
 * @param {string} path
 * @param {RequestInit} [options]
 * @throws {RequestError}
 */
async function request(path, options = {}) {
  const headers = new Headers(options.headers);
  if (token !== null) headers.set("Authorization", `Bearer ${token}`);
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const response = await fetch(`api/${path}`, { ...options, headers, signal });
    if (response.status === 304) return null;
    if (response.ok) return await response.json();
    throw new RequestError(response.status, (await response.text()).trim().slice(0, 300));
  } catch (error) {
    throw error instanceof RequestError ? error : new RequestError(0, "the node does not respond");
  }
}

/**
 * Returns the current snapshot, which is `known` if there is no newer one.
 * @param {Snapshot | null} known
 * @returns {Promise<Snapshot>}
 */
export async function fetchSnapshot(known) {
  const options = known ? { headers: { "If-None-Match": `"${known.time_ms}"` } } : {};
  return (await request("snapshot", options)) ?? known;
}

/** @param {number} keyspaceId @returns {Promise<Ring>} */
export const fetchRing = (keyspaceId) => request(`keyspaces/${keyspaceId}/ring`);

/** @param {number} keyspaceId @param {Blob} key @returns {Promise<KeyLocation>} */
export const locateKey = (keyspaceId, key) =>
  request(`keyspaces/${keyspaceId}/locate`, { method: "POST", body: key });

/**
 * Returns the URL of another node's console, or null if its address is not a plain host and port.
 * @param {ClusterNode} node
 */
export function consoleUrl(node) {
  const isPlain = /^([\w.-]+|\[[\da-f:.]+\]):\d+$/i.test(node.address);
  return isPlain ? `${location.protocol}//${node.address}/console/` : null;
}
