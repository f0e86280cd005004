// Renders the calls that the cache saves each upstream, its hottest keys, and the calls that lifetimes would save.

import { element, round, table } from "../dom.js";
import { percent } from "../format.js";
import { fromText, label } from "../keys/bytes.js";

/** @typedef {import("./feed.js").HotKey} HotKey */
/** @typedef {import("./feed.js").LifetimeSuggestion} LifetimeSuggestion */

/**
 * @param {import("./feed.js").Upstream} upstream
 * @param {LifetimeSuggestion[]} suggestions Those of all upstreams.
 * @returns {HTMLElement | null} Nothing if the node is too old to report usage.
 */
export function upstreamSavings({ name, usage, hot_keys: hotKeys = [] }, suggestions) {
  if (!usage) return null;
  const [reads, saved] = [total(usage.reads), usage.calls_saved];
  const verdict = saved < 0 ? `${count(-saved)} more than without a cache` : `${count(saved)} saved (${percent(saved / (reads || 1))})`;
  const missing = usage.nodes_missing ? ` ${usage.nodes_missing} node(s) did not report any figures.` : "";
  return element("div", { role: "group", "aria-label": `Upstream ${name}` },
    element("p", {}, `${name}: ${count(reads)} reads, ${count(usage.calls)} calls, `, element("strong", {}, verdict),
      `. ${count(usage.refreshes_unused)} refreshes that no read used.${missing}`),
    shares("Reads", usage.reads),
    shares("Fetches", usage.fetches),
    hotKeys.length === 0 ? null : table([
      ["Hottest keys", (/** @type {HotKey} */ hot) => label(hot.key_base64 ? atob(hot.key_base64) : fromText(hot.key ?? ""))],
      ["Reads per second", (/** @type {HotKey} */ hot) => round(hot.reads_per_second), true],
    ], hotKeys),
    lifetimeTable(suggestions.filter(({ upstream }) => upstream === name)));
}

/**
 * @param {LifetimeSuggestion[]} suggestions
 * @returns {HTMLElement | null}
 */
function lifetimeTable(suggestions) {
  return suggestions.length === 0 ? null : table([
    ["Endpoints that rarely change", (/** @type {LifetimeSuggestion} */ row) => label(fromText(row.endpoint))],
    ["Reads", (/** @type {LifetimeSuggestion} */ row) => count(row.reads), true],
    ["With the policy", (/** @type {LifetimeSuggestion} */ row) => `ttl: ${row.ttl_ms / 1000}s`],
    ["Calls saved", (/** @type {LifetimeSuggestion} */ row) => count(row.calls_saved), true],
    ["Reads outdated", (/** @type {LifetimeSuggestion} */ row) => count(row.reads_outdated), true],
  ], suggestions);
}

/**
 * Lists counts with their shares, the largest first.
 * @param {string} title
 * @param {Record<string, number>} counts
 * @returns {HTMLElement | null}
 */
function shares(title, counts) {
  const all = total(counts);
  const parts = Object.entries(counts).sort((a, b) => b[1] - a[1])
    .map(([name, part]) => `${count(part)} ${name.replaceAll("_", " ")} (${percent(part / all)})`);
  return all ? element("p", { class: "faint" }, `${title}: ${parts.join(", ")}`) : null;
}

/**
 * @param {Record<string, number>} counts
 * @returns {number}
 */
function total(counts) {
  return Object.values(counts).reduce((sum, part) => sum + part, 0);
}

/**
 * @param {number} number
 * @returns {string}
 */
function count(number) {
  return number.toLocaleString("en");
}
