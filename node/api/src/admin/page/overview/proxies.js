// Renders this node's HTTP proxies, and how they have answered since it started.

import { table } from "../dom.js";

/** @typedef {import("./feed.js").HttpProxy} HttpProxy */

/**
 * @param {HttpProxy[]} proxies
 * @returns {HTMLElement}
 */
export function proxyTable(proxies) {
  /** @param {string} outcome */
  const count = (outcome) => (/** @type {HttpProxy} */ proxy) => (proxy.requests[outcome] ?? 0).toLocaleString("en");
  return table([
    ["Proxy", (/** @type {HttpProxy} */ proxy) => proxy.name],
    ["Listens on", (/** @type {HttpProxy} */ proxy) => proxy.listen],
    ["Upstream", (/** @type {HttpProxy} */ proxy) => proxy.upstream],
    ["Hits", count("hit")],
    ["Stale", count("stale")],
    ["Fetched", count("fetched")],
    ["Passed through", count("passed")],
    ["Writes", (/** @type {HttpProxy} */ proxy) => (proxy.allow_writes ? count("write")(proxy) : "refused")],
    ["Failed", count("failed")],
  ], proxies, "");
}
