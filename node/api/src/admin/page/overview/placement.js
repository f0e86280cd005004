// Renders which nodes hold which shards, the moves, the capacity and the zones at risk.

import { element, table } from "../dom.js";
import { bytes } from "../format.js";

/**
 * @typedef {import("./feed.js").Cluster} Cluster
 * @typedef {import("./feed.js").Placement} Placement
 * @typedef {import("./feed.js").ShardStatus} ShardStatus
 * @typedef {import("./feed.js").ShardMove} ShardMove
 * @typedef {{shard: number, stored_bytes: number, move: ShardMove}} MovingShard
 */

/**
 * @param {Cluster} cluster
 * @param {Placement} placement
 * @returns {HTMLElement}
 */
export function placementSection(cluster, placement) {
  const moving = cluster.per_shard.flatMap(({ shard, stored_bytes = 0, move }) => (move ? [{ shard, stored_bytes, move }] : []));
  return element("div", {},
    element("p", {}, summary(placement, moving.length)),
    ...placement.zone_risks.map((risk) => element("p", { class: "warn" }, describeRisk(risk))),
    moving.length ? element("div", { role: "group", "aria-label": "Moves" }, element("h3", {}, "Moves"), moveTable(moving)) : null,
    element("div", { role: "group", "aria-label": "Shards by node" }, element("h3", {}, "Shards by node"), shardTable(cluster)));
}

/**
 * @param {Placement} placement
 * @param {number} moves
 * @returns {string}
 */
function summary({ replicas, paused, leaving, limiting_node, capacity_bytes, is_balanced }, moves) {
  const idle = is_balanced ? "The shards are balanced." : "Moves are waiting to start.";
  return [
    replicas ? `Each shard has ${replicas} voters.` : "Every node holds every shard.",
    paused ? "Moves are paused." : moves ? null : idle,
    leaving.length ? `Leaving: ${leaving.join(", ")}.` : null,
    limiting_node ? `The capacity is ${bytes(capacity_bytes)}, limited by ${limiting_node}.` : null,
  ].filter(Boolean).join(" ");
}

/**
 * @param {Placement["zone_risks"][number]} risk
 * @returns {string}
 */
function describeRisk({ region, zone, shards }) {
  const place = `${zone ? `zone ${zone}` : "the nodes without a zone"}${region ? ` in ${region}` : ""}`;
  return `Losing ${place} would stop ${shards.length === 1 ? "shard" : "shards"} ${shards.join(", ")}.`;
}

/**
 * @param {MovingShard[]} moving
 * @returns {HTMLElement}
 */
function moveTable(moving) {
  /** @param {MovingShard} row */
  const progress = ({ stored_bytes, move }) => [
    move.received_bytes ? `${bytes(move.received_bytes)} of about ${bytes(stored_bytes)}` : null,
    move.entries_behind ? `${move.entries_behind.toLocaleString("en")} entries behind` : null,
  ].filter(Boolean).join(", ") || null;
  return table([
    ["Moving shard", (/** @type {MovingShard} */ row) => row.shard, true],
    ["From", (/** @type {MovingShard} */ row) => row.move.from.join(", ") || null],
    ["To", (/** @type {MovingShard} */ row) => row.move.to.join(", ") || null],
    ["Step", (/** @type {MovingShard} */ row) => row.move.step],
    ["Progress", progress],
    ["Obstacle", (/** @type {MovingShard} */ { move }) => (move.obstacle ? element("span", { class: "warn" }, move.obstacle) : null)],
  ], moving);
}

/**
 * @param {Cluster} cluster
 * @returns {HTMLElement}
 */
function shardTable({ nodes, per_shard }) {
  const sorted = [...nodes].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  return table([
    ["Shard", (/** @type {ShardStatus} */ shard) => shard.shard, true],
    ["Size", (/** @type {ShardStatus} */ shard) => bytes(shard.stored_bytes ?? 0), true],
    ...sorted.map((node) => [node.name, (/** @type {ShardStatus} */ shard) => replica(shard, node)]),
  ], per_shard);
}

/**
 * @param {ShardStatus} shard
 * @param {import("./feed.js").NodeStatus} node
 * @returns {HTMLElement | string}
 */
function replica({ leader, voters, learners, move }, { name, healthy }) {
  const role = leader === name ? "♛ leader" : voters.includes(name) ? "voter" : learners.includes(name) ? "learner" : null;
  const change = move?.to.includes(name) ? "arriving" : move?.from.includes(name) ? "leaving" : null;
  const text = [role, change].filter(Boolean).join(", ");
  return text && element("span", { class: !healthy ? "bad" : change ? "warn" : "" }, text);
}
