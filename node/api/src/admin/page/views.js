// The Cluster, Cache, Refresh and Upstreams views. Each makes its elements once, and `update` fills them with what is true now.

import { ask, path } from "./ask.js";
import { chart } from "./chart.js";
import { element, round, span, table } from "./dom.js";
import { looks, quantile, rate, sum } from "./metrics.js";
import { hasLeaders } from "./overview/feed.js";

const FRESHNESS = ["FRESH", "STALE", "STALE_ON_ERROR", "MISS"];
const at = (time) => (time ? new Date(time).toLocaleTimeString() : null);
const failure = (error) => error && `${error.class}${error.status ? ` ${error.status}` : ""} × ${error.count}`;

export function cluster() {
  const place = element("div");
  return {
    place,
    async update() {
      const status = await ask("/v1/cluster");
      const led = hasLeaders({ cluster: status });
      const warning = (node) => [...(led ? [] : ["no leader"]), ...node.problems].join("; ") || null;
      const nodes = table([
        ["Node", (node) => node.name],
        ["Role", (node) => (node.role === "leader" ? "♛ leader" : node.role)],
        ["Region", (node) => [node.region, node.zone].filter(Boolean).join(" · ") || null],
        ["Lag", (node) => span(node.replica_lag_ms), true],
        ["Revision", (node) => node.revision.toLocaleString("en"), true],
        ["Version", (node) => node.version],
        ["Client address", (node) => node.client_address],
        ["State", (node) => element("span", { class: node.healthy ? (warning(node) ? "warn" : "good") : "bad" }, node.healthy ? warning(node) ?? "healthy" : node.problems.join("; ") || "unhealthy")],
      ], status.nodes);
      const shards = table([
        ["Shard", (shard) => shard.shard, true],
        ["Leader", (shard) => shard.leader ?? element("span", { class: "bad" }, "none")],
        ["Term", (shard) => shard.term, true],
        ["Revision", (shard) => shard.revision.toLocaleString("en"), true],
        ["Voters", (shard) => shard.voters.join(", ")],
        ["Learners", (shard) => shard.learners.join(", ") || null],
      ], status.per_shard);
      place.replaceChildren(element("h2", {}, "Nodes"), nodes, element("h2", {}, "Shards"), shards,
        element("p", { class: "faint" }, `Cluster ${status.cluster_id}, epoch ${status.epoch}, ${status.expect} voters expected.`));
    },
  };
}

function charts(...all) {
  return {
    place: element("div", { class: "charts" }, ...all.map((one) => one.place)),
    update: () => all.forEach((one) => one.update()),
  };
}

export function cache() {
  const get = { method: "Get" };
  const drawn = charts(
    chart("Reads per second, by state", FRESHNESS.map((state) => [state, () => rate("holdfast_requests_total", { ...get, state })])),
    chart("Read latency (ms)", [["p50", () => quantile(0.5, "holdfast_request_duration_seconds", get)], ["p99", () => quantile(0.99, "holdfast_request_duration_seconds", get)]]),
    chart("Writes per second", ["Set", "Delete", "Invalidate"].map((method) => [method, () => rate("holdfast_requests_total", { method })])),
    chart("Evictions per second", [["entries", () => rate("holdfast_evictions_applied_total")]]),
    chart("Stored data (MiB)", ["stored", "capacity"].map((name) => [name, () => looks.slice(1).map((look) => sum(look, `holdfast_${name}_bytes`) / 2 ** 20)])),
    chart("Requests in flight", [["reads", () => looks.slice(1).map((look) => sum(look, "holdfast_requests_in_flight", { kind: "read" }))], ["waiting", () => looks.slice(1).map((look) => sum(look, "holdfast_requests_in_flight", { kind: "waiting" }))]]),
  );
  const facts = element("p", { class: "faint" });
  return {
    place: element("div", {}, facts, drawn.place),
    update() {
      const now = looks.at(-1);
      if (!now) return;
      const entries = sum(now, "holdfast_memory_entries");
      const bytes = sum(now, "holdfast_memory_bytes");
      facts.textContent = `These charts cover only the node that serves this page. It has ${entries.toLocaleString("en")} entries in memory, ${round(bytes / 2 ** 20)} MiB.`;
      drawn.update();
    },
  };
}

export function refresh() {
  const drawn = charts(
    chart("Upstream calls per second", [["calls", () => rate("holdfast_upstream_calls_total")]]),
    chart("Refresh delay (ms)", [["p50", () => quantile(0.5, "holdfast_refresh_lateness_seconds", {})], ["p99", () => quantile(0.99, "holdfast_refresh_lateness_seconds", {})]]),
    chart("Fetches", [["running", () => looks.slice(1).map((look) => sum(look, "holdfast_flights_running"))], ["waiting", () => looks.slice(1).map((look) => sum(look, "holdfast_flights_waiting"))]]),
    chart("Fetch outcomes per second", ["stored", "revalidated", "unstored", "fenced", "failed"].map((outcome) => [outcome, () => rate("holdfast_commits_total", { outcome })])),
  );
  const failures = element("div");
  const scope = element("p", { class: "faint" }, "These charts cover only the node that serves this page, and a follower does not refresh. The Overview tab covers the cluster.");
  return {
    place: element("div", {}, scope, drawn.place, element("h2", {}, "Last failures"), failures),
    async update() {
      drawn.update();
      const { upstreams } = await ask("/v1/upstreams");
      const rows = upstreams.flatMap((upstream) => upstream.nodes).filter((node) => node.last_failure);
      failures.replaceChildren(table([
        ["Upstream", (node) => node.upstream],
        ["Node", (node) => node.node],
        ["Failure", (node) => failure(node.last_failure)],
        ["Cause", (node) => node.last_failure_cause],
        ["Time", (node) => at(node.last_failure.at)],
        ["Last success", (node) => at(node.last_success)],
      ], rows, "No failed calls."));
    },
  };
}

export function upstreams(act) {
  const place = element("div");
  const total = (name) => (upstream) => upstream.nodes.reduce((sum, node) => sum + node[name], 0);
  const view = {
    place,
    async update() {
      const { upstreams } = await ask("/v1/upstreams");
      const change = (upstream) => {
        const what = upstream.paused ? "resume" : "pause";
        const done = () => act(async () => {
          await ask(`${path("/v1/upstreams/", upstream.name)}/${what}`, { method: "POST" });
          await view.update();
        });
        return element("button", { click: done }, upstream.paused ? "Resume" : "Pause");
      };
      const state = (upstream) => {
        const word = upstream.state.toLowerCase();
        return element("span", { class: word === "ok" ? "good" : "bad" }, word);
      };
      place.replaceChildren(element("h2", {}, "Upstreams"), table([
        ["Name", (upstream) => upstream.name],
        ["Kind", (upstream) => upstream.kind],
        ["State", state],
        ["Calls (last 10 s)", total("calls"), true],
        ["Failed", total("calls_failed"), true],
        ["In flight", total("calls_in_flight"), true],
        ["Waiting", total("fetches_waiting"), true],
        ["Typical latency", (upstream) => span(upstream.nodes.map((node) => node.usual_fetch_ms).find((ms) => ms != null)), true],
        ["", change],
      ], upstreams, "No upstreams are configured on this node."));
    },
  };
  return view;
}
