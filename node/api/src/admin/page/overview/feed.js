// Polls `GET /v1/overview`, and tracks whether the last response still describes the present.

import { send } from "../ask.js";
import { sample } from "./rates.js";

/** The node responds within about two seconds, even if peers are down. */
const TIMEOUT_MS = 6000;
/** A response older than this is outdated, as after the browser tab was hidden. */
const CURRENT_MS = 10_000;
const SAMPLES_MAX = 150;

/**
 * @typedef {object} Overview
 * @property {string} node
 * @property {"OK" | "WARNING" | "CRITICAL"} verdict
 * @property {string} summary
 * @property {{severity: string, problem: string, advice: string}[]} findings
 * @property {{voters: number, reachable: number, needed: number, intact: boolean} | null} quorum
 * @property {{name: string, usage: Usage | null}[]} nodes
 * @property {{name: string, runway_ms: number | null}[]} upstreams
 * @property {Cluster} cluster
 * @property {{upstreams: Upstream[]}} upstream_status
 * @property {HttpProxy[]} [proxies]
 * @property {{suggestions: LifetimeSuggestion[]}} [lifetimes]
 *
 * @typedef {object} Cluster
 * @property {NodeStatus[]} nodes
 * @property {ShardStatus[]} per_shard
 * @property {Placement} [placement]
 *
 * @typedef {object} ShardStatus
 * @property {number} shard
 * @property {string | null} leader
 * @property {string[]} voters
 * @property {string[]} learners
 * @property {number} [stored_bytes]
 * @property {ShardMove | null} [move]
 *
 * @typedef {object} ShardMove
 * @property {string[]} to
 * @property {string[]} from
 * @property {string} step
 * @property {number} received_bytes
 * @property {number} entries_behind
 * @property {string} obstacle
 *
 * @typedef {object} Placement
 * @property {number} replicas
 * @property {boolean} paused
 * @property {string[]} leaving
 * @property {string} limiting_node
 * @property {number} capacity_bytes
 * @property {{region: string, zone: string, shards: number[]}[]} zone_risks
 * @property {boolean} is_balanced
 *
 * @typedef {object} HttpProxy
 * @property {string} name
 * @property {string} listen
 * @property {string} upstream
 * @property {boolean} allow_writes
 * @property {Record<string, number>} requests
 *
 * @typedef {object} Usage
 * @property {number} uptime_ms
 * @property {number} hits
 * @property {number} misses
 * @property {number} refreshes
 * @property {number} memory_bytes
 * @property {number} memory_limit_bytes
 * @property {number} disk_bytes
 * @property {number} disk_limit_bytes
 * @property {boolean} failover
 *
 * @typedef {object} NodeStatus
 * @property {string} name
 * @property {string} role
 * @property {string} region
 * @property {string} zone
 * @property {string} version
 * @property {boolean} healthy
 * @property {string[]} problems
 * @property {number | null} replica_lag_ms
 *
 * @typedef {object} Upstream
 * @property {string} name
 * @property {string} kind
 * @property {string} state
 * @property {UpstreamAtNode[]} nodes
 * @property {ProxyProtection[]} [proxies]
 * @property {UpstreamUsage | null} [usage]
 * @property {HotKey[]} [hot_keys]
 *
 * @typedef {object} UpstreamUsage
 * @property {Record<string, number>} reads
 * @property {Record<string, number>} fetches
 * @property {number} calls
 * @property {number} calls_saved
 * @property {number} refreshes_unused
 * @property {number} nodes_missing
 *
 * @typedef {object} LifetimeSuggestion
 * @property {string} upstream
 * @property {string} endpoint
 * @property {number} reads
 * @property {number} ttl_ms
 * @property {number} calls_saved
 * @property {number} reads_outdated
 *
 * @typedef {object} HotKey
 * @property {string} [key]
 * @property {string} [key_base64]
 * @property {number} reads_per_second
 *
 * @typedef {object} ProxyProtection
 * @property {string} name
 * @property {number} responses
 * @property {number} unprotected
 * @property {UnprotectedCause[]} causes
 * @property {number | null} idle_ms
 *
 * @typedef {object} UnprotectedCause
 * @property {string} cause
 * @property {number} responses
 * @property {string} explanation
 * @property {string} remedy
 *
 * @typedef {object} UpstreamAtNode
 * @property {string} node
 * @property {number} calls
 * @property {number} calls_failed
 * @property {import("../format.js").Failure | null} last_failure
 * @property {string | null} last_failure_cause
 */

/** The cluster's state as last reported. A new access token needs a new feed. */
export class OverviewFeed {
  /** @type {Overview | null} */
  latest = null;
  /** When `latest` arrived, in milliseconds since the epoch. */
  receivedAt = 0;
  /**
   * Why the last poll failed.
   * @type {string | null}
   */
  error = null;
  /** Whether the user lacks admin access. Polling then stops, to keep refusals out of the audit log. */
  denied = false;
  /** @type {import("./rates.js").Sample[]} */
  samples = [];

  /** @returns {Overview | null} The last response, unless it is outdated. */
  get current() {
    return this.error === null && Date.now() - this.receivedAt < CURRENT_MS ? this.latest : null;
  }

  /** Requests the overview. Records a failure instead of throwing. */
  async poll() {
    if (this.denied) return;
    try {
      /** @type {Overview} */
      const overview = await (await send("/v1/overview", { signal: AbortSignal.timeout(TIMEOUT_MS) })).json();
      this.receivedAt = Date.now();
      this.samples = [...this.samples, sample(this.receivedAt, this.latest, overview)].slice(-SAMPLES_MAX);
      this.latest = overview;
      this.error = null;
    } catch (thrown) {
      const error = /** @type {Error & {status?: number}} */ (thrown);
      this.denied = error.status === 401 || error.status === 403;
      this.error = error.message;
    }
  }
}

/**
 * Returns whether every shard has a working leader. A node may still name a leader that has stopped,
 * so the leader must also respond. It stops leading within a lease if it loses its quorum.
 * @param {Pick<Overview, "cluster">} overview
 * @returns {boolean}
 */
export function hasLeaders({ cluster }) {
  // Only a node that responded has a version.
  const responding = new Set(cluster.nodes.filter((node) => node.version).map((node) => node.name));
  return cluster.per_shard.length > 0 && cluster.per_shard.every(({ leader }) => leader !== null && responding.has(leader));
}
