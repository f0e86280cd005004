// The REST calls of the Keys view. Keys and prefixes are byte strings (see `bytes.js`).
//
// Each write returns its session token. Passing it to the next read makes a follower show the write.

import { send } from "../ask.js";
import { describeFailure } from "../format.js";
import { display, fitsInPath, fromText, toPath } from "./bytes.js";

/**
 * @typedef {object} Entry
 * @property {string} key
 * @property {string} state
 * @property {number} version
 * @property {number} age_ms
 * @property {number | null} ttl_ms
 * @property {string | null} upstream
 * @property {string | null} content_type
 * @property {string | null} [value]
 * @property {string} [value_base64]
 * @property {Metadata} [entry]
 *
 * @typedef {object} Metadata
 * @property {number} size_bytes
 * @property {string[]} tags
 * @property {string | null} fresh_until
 * @property {string | null} stale_until
 * @property {string | null} expires_at
 */

/**
 * Reads one page of entries.
 * @param {string} prefix
 * @param {Record<string, string>} options Further query parameters.
 * @returns {Promise<{entries: Entry[], cursor: string}>} The cursor is empty after the last page.
 */
export async function scan(prefix, options) {
  const query = new URLSearchParams({ prefix_base64: btoa(prefix), ...options });
  /** @type {{entries: (Entry & {key_base64?: string})[], next_cursor: string}} */
  const page = await (await send(`/v1/kv?${query}`)).json();
  const entries = page.entries.map((entry) => ({
    ...entry,
    key: entry.key_base64 ? atob(entry.key_base64) : fromText(entry.key),
  }));
  return { entries, cursor: page.next_cursor };
}

/**
 * Returns a cursor that starts a scan at `key`. Mirrors `encode_cursor` in `node/cache/src/operations/scan.rs`.
 * @param {string} key
 * @returns {string}
 */
export function cursorAt(key) {
  return btoa(`\x01${key}`).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

/**
 * Reads what is stored under a key. Uses a scan because, unlike a Get, it never calls the upstream.
 * @param {string} key
 * @param {string} token
 * @returns {Promise<Entry | undefined>}
 */
export async function peek(key, token) {
  const { entries } = await scan(key, { limit: "1", with_entries: "true", token });
  return entries.find((entry) => entry.key === key);
}

/**
 * Returns the key's diagnostics as JSON text, or null if REST cannot address the key.
 * @param {string} key
 * @param {string} token
 * @returns {Promise<string | null>}
 */
export async function inspect(key, token) {
  if (!fitsInPath(key) || await isAlteredByProxy(key)) return null;
  return (await send(`/v1/inspect/${toPath(key)}?${new URLSearchParams({ token })}`)).text();
}

/**
 * Stores a value.
 * @param {string} key
 * @param {string} value
 * @param {URLSearchParams} options Fields of `SetRequest`.
 * @returns {Promise<string>}
 */
export async function set(key, value, options) {
  if (!fitsInPath(key)) {
    throw new Error(`Cannot set "${display(key)}": REST does not accept a key with a NUL byte or a "." or ".." segment. Use holdfast set.`);
  }
  if (await isAlteredByProxy(key)) {
    throw new Error(`Cannot set "${display(key)}": the proxy merges slashes and would change the key. Turn that off (nginx: merge_slashes off), or use holdfast set.`);
  }
  // A string body would add a content type.
  const body = new TextEncoder().encode(value);
  const response = await send(`/v1/kv/${toPath(key)}?${options}`, { method: "PUT", body });
  return response.headers.get("holdfast-token") ?? "";
}

/**
 * Deletes a key.
 * @param {string} key
 * @returns {Promise<string>}
 */
export async function remove(key) {
  const query = new URLSearchParams({ key_base64: btoa(key) });
  return (await (await send(`/v1/kv?${query}`, { method: "DELETE" })).json()).token;
}

/**
 * Invalidates a key.
 * @param {string} key
 * @returns {Promise<string>}
 */
export async function invalidate(key) {
  return (await post("/v1/invalidate", { key_base64: btoa(key) })).token;
}

/**
 * Fetches a key from its upstream, and throws if the fetch fails.
 * @param {string} key
 * @returns {Promise<string>}
 */
export async function refresh(key) {
  const result = await post("/v1/refresh", { key_base64: btoa(key), wait: true });
  if (result.failed) {
    const cause = result.last_error ? describeFailure(result.last_error) : "the fetch did not start";
    throw new Error(`Failed to refresh "${display(key)}": ${cause}. See the upstream's last error on the Overview tab.`);
  }
  return result.token;
}

/**
 * Returns whether a proxy would turn the key's path into that of another key. Under a path prefix, nginx decodes
 * slashes and merges adjacent ones. The probe's path exists only after such a rewrite.
 * @param {string} key
 * @returns {Promise<boolean>}
 */
async function isAlteredByProxy(key) {
  if (!`/${key}`.includes("//")) return false;
  try {
    await send("/v1/%2fopenapi.json");
    return true;
  } catch (error) {
    if (/** @type {{status?: number}} */ (error).status !== 404) throw error;
    return false;
  }
}

/**
 * @param {string} path
 * @param {object} request
 * @returns {Promise<{token: string, failed?: number, last_error?: import("../format.js").Failure | null}>}
 */
async function post(path, request) {
  const headers = { "content-type": "application/json" };
  return (await send(path, { method: "POST", headers, body: JSON.stringify(request) })).json();
}
