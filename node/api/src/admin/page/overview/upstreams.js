// Renders each upstream's state, its last error, and the time until its first stale value runs out.

import { element, span, table } from "../dom.js";
import { describeFailure } from "../format.js";
import { hasLeaders } from "./feed.js";

/** The threshold of the `UpstreamRunwayEnds` alert. */
const RUNWAY_CRITICAL_MS = 3_600_000;

/** @typedef {import("./feed.js").Upstream} Upstream */

/**
 * @param {import("./feed.js").Overview} overview
 * @returns {HTMLElement}
 */
export function upstreamTable(overview) {
  /** @param {Upstream} upstream */
  const runway = ({ name, state }) => {
    const ms = overview.upstreams.find((upstream) => upstream.name === name)?.runway_ms ?? null;
    if (ms !== null) return element("strong", { class: ms < RUNWAY_CRITICAL_MS ? "bad" : "warn" }, ms > 0 ? `in ${span(ms)}` : "now");
    return element("span", { class: "faint" }, hasLeaders(overview) && state !== "UNKNOWN" ? "none at risk" : "unknown");
  };
  const empty = overview.cluster.per_shard.length ? "No upstreams are configured on this node." : "This node is not in a cluster.";
  return table([
    ["Upstream", (/** @type {Upstream} */ upstream) => upstream.name],
    ["State", stateOf],
    ["Calls (last 10 s)", calls],
    ["Stale values run out", runway],
    ["Last error", lastError],
  ], overview.upstream_status.upstreams, empty);
}

/**
 * @param {Upstream} upstream
 * @returns {HTMLElement}
 */
function stateOf({ state }) {
  return element("span", { class: { OK: "good", FAILING: "bad" }[state] ?? "warn" }, state.toLowerCase());
}

/**
 * @param {Upstream} upstream
 * @returns {string}
 */
function calls({ nodes }) {
  const all = nodes.reduce((sum, node) => sum + node.calls, 0).toLocaleString("en");
  const failed = nodes.reduce((sum, node) => sum + node.calls_failed, 0);
  return failed ? `${all} (${failed.toLocaleString("en")} failed)` : all;
}

/**
 * Shows the most recent failure on any node.
 * @param {Upstream} upstream
 * @returns {HTMLElement | null}
 */
function lastError({ nodes }) {
  const failures = nodes.flatMap(({ node, last_failure: failure, last_failure_cause: cause }) => (
    failure ? [{ node, text: cause ?? describeFailure(failure), at: Date.parse(failure.at ?? "") }] : []));
  const last = failures.sort((a, b) => b.at - a.at).at(0);
  if (!last) return null;
  return element("div", {}, last.text, element("div", { class: "faint" }, `${new Date(last.at).toLocaleString()}, on ${last.node}`));
}
