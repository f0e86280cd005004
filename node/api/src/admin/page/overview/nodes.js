// Renders the nodes, grouped by region, with their memory and disk use.

import { element, span } from "../dom.js";
import { bytes, percent } from "../format.js";
import { hasLeaders } from "./feed.js";

const SHARE_WARNING = 0.8;
const SHARE_CRITICAL = 0.95;

/**
 * @typedef {import("./feed.js").Overview} Overview
 * @typedef {import("./feed.js").NodeStatus} NodeStatus
 * @typedef {import("./feed.js").Usage} Usage
 */

/**
 * @param {Overview} overview
 * @returns {HTMLElement}
 */
export function nodeTable(overview) {
  const { nodes } = overview.cluster;
  if (!nodes.length) return element("p", { class: "faint" }, "This node has not joined a cluster yet.");
  const titles = ["Node", "Role", "Zone", "State", "Lag", "Uptime", "Memory", "Disk"];
  const regions = [...new Set(nodes.map((node) => node.region))].sort();
  const groups = regions.map((region) => {
    const members = nodes.filter((node) => node.region === region).sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const name = region || "No region";
    const faulty = members.filter((node) => !node.healthy).length;
    const count = faulty
      ? element("span", { class: "bad" }, `${faulty} of ${members.length} unhealthy`)
      : element("span", { class: "faint" }, members.length === 1 ? "1 node" : `${members.length} nodes`);
    const heading = element("th", { colspan: titles.length, scope: "rowgroup" }, name, " ", count);
    return element("tbody", { "aria-label": name }, element("tr", {}, heading), ...members.map((node) => row(overview, node)));
  });
  const head = element("thead", {}, element("tr", {}, ...titles.map((title) => element("th", {}, title))));
  return element("div", { class: "wide" }, element("table", { class: "nodes" }, head, ...groups));
}

/**
 * @param {Overview} overview
 * @param {NodeStatus} node
 * @returns {HTMLElement}
 */
function row(overview, node) {
  const usage = overview.nodes.find(({ name }) => name === node.name)?.usage ?? null;
  const cells = [
    node.name,
    node.role === "leader" ? "♛ leader" : node.role,
    node.zone || null,
    state(node, usage, hasLeaders(overview)),
    span(node.replica_lag_ms),
    span(usage?.uptime_ms),
    usage && meter("Memory", usage.memory_bytes, usage.memory_limit_bytes),
    usage && meter("Disk", usage.disk_bytes, usage.disk_limit_bytes),
  ];
  return element("tr", {}, ...cells.map((cell) => element("td", {}, cell ?? "—")));
}

/**
 * A node without a leader reports no problem of its own, but cannot serve writes.
 * @param {NodeStatus} node
 * @param {Usage | null} usage
 * @param {boolean} led Whether every shard has a leader.
 * @returns {HTMLElement}
 */
function state(node, usage, led) {
  if (!node.healthy) return element("span", { class: "bad" }, node.problems.join("; ") || "unhealthy");
  const warnings = [...(led ? [] : ["no leader"]), ...(usage?.failover ? ["serving in failover mode"] : node.problems)];
  return element("span", { class: warnings.length ? "warn" : "good" }, warnings.join("; ") || "healthy");
}

/**
 * @param {string} name
 * @param {number} used
 * @param {number} limit 0 if there is none.
 * @returns {HTMLElement}
 */
function meter(name, used, limit) {
  if (!limit || limit > Number.MAX_SAFE_INTEGER) return element("span", {}, `${bytes(used)}, no limit`);
  const share = used / limit;
  const level = share >= SHARE_CRITICAL ? "bad" : share >= SHARE_WARNING ? "warn" : "";
  const fill = element("div");
  fill.style.width = percent(Math.min(share, 1));
  const bar = element("div", { role: "meter", "aria-label": name, "aria-valuenow": Math.min(100, Math.floor(share * 100)) }, fill);
  return element("div", { class: `usage ${level}`, title: percent(share) }, bar, `${bytes(used)} of ${bytes(limit)}`);
}
