// The five views. Each makes its elements once, and `update` fills them with what is true now.

import { ask, path } from "./ask.js";
import { chart } from "./chart.js";
import { element, round, span, table } from "./dom.js";
import { looks, quantile, rate, sum } from "./metrics.js";

const FRESHNESS = ["FRESH", "STALE", "STALE_ON_ERROR", "MISS"];
const at = (time) => (time ? new Date(time).toLocaleTimeString() : null);
const failure = (error) => error && `${error.class}${error.status ? ` ${error.status}` : ""} × ${error.count}`;

export function cluster() {
  const place = element("div");
  return {
    place,
    async update() {
      const status = await ask("/v1/cluster");
      const nodes = table([
        ["Node", (node) => node.name],
        ["Role", (node) => (node.role === "leader" ? "♛ leader" : node.role)],
        ["Region", (node) => [node.region, node.zone].filter(Boolean).join(" · ") || null],
        ["Lag", (node) => span(node.replica_lag_ms), true],
        ["Revision", (node) => node.revision.toLocaleString("en"), true],
        ["Version", (node) => node.version],
        ["Client address", (node) => node.client_address],
        ["State", (node) => element("span", { class: node.healthy ? "good" : "bad" }, node.healthy ? "healthy" : node.problems.join("; ") || "unhealthy")],
      ], status.nodes);
      const shards = table([
        ["Shard", (shard) => shard.shard, true],
        ["Leader", (shard) => shard.leader],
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
      facts.textContent = `This node has ${entries.toLocaleString("en")} entries in memory, ${round(bytes / 2 ** 20)} MiB.`;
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
  return {
    place: element("div", {}, drawn.place, element("h2", {}, "Last failures"), failures),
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

export function keys(act) {
  const prefix = element("input", { type: "search", placeholder: "Key prefix", "aria-label": "Prefix" });
  const [list, shown] = [element("div"), element("section", { "aria-live": "polite" })];
  const name = (entry) => entry.key ?? `base64:${entry.key_base64}`;

  async function page(cursor) {
    const query = new URLSearchParams({ prefix: prefix.value, limit: 50, keys_only: true, cursor });
    const { entries, next_cursor: next } = await ask(`/v1/kv?${query}`);
    const open = (entry) => element("button", { class: "key", type: "button", click: () => act(() => show(entry)), disabled: entry.key == null }, name(entry));
    const more = next && element("button", { click: () => act(() => page(next)) }, "Next page");
    list.replaceChildren(table([
      ["Key", open],
      ["State", (entry) => entry.state],
      ["Age", (entry) => span(entry.age_ms), true],
      ["Fresh for", (entry) => span(entry.ttl_ms) ?? "no expiry", true],
      ["Version", (entry) => entry.version, true],
      ["Upstream", (entry) => entry.upstream],
    ], entries, "No keys match this prefix."), more || "");
  }

  async function show({ key }) {
    const known = await ask(path("/v1/inspect/", key));
    const found = await ask("/v1/batch", { method: "POST", body: { keys: [key] } });
    const answer = found.results[0];
    const change = (title, run) => element("button", { click: () => act(async () => { await run(); await show({ key }); }) }, title);
    const buttons = element("p", {},
      change("Invalidate", () => ask("/v1/invalidate", { method: "POST", body: { key } })), " ",
      change("Refresh", () => ask("/v1/refresh", { method: "POST", body: { key, wait: true } })));
    shown.replaceChildren(element("h2", { class: "key" }, key), buttons,
      element("pre", {}, preview(answer)), element("h2", {}, "Explanation"), element("pre", {}, known.why.join("\n")),
      element("h2", {}, "Details"), element("pre", {}, JSON.stringify(known, null, 2)));
    shown.scrollIntoView({ block: "nearest" });
  }

  const search = (event) => {
    event.preventDefault();
    shown.replaceChildren();
    act(() => page(""));
  };
  let isBegun = false;
  return {
    place: element("div", {}, element("form", { class: "search", submit: search }, prefix, element("button", {}, "Search")), list, shown),
    // What somebody looks at does not change under his eyes.
    async update() {
      if (!isBegun) await page("");
      isBegun = true;
    },
  };
}

/** JSON with its lines, other text as it is, bytes as hexadecimal digits. */
function preview(answer) {
  if (answer.error) return answer.error.message;
  if (answer.value_base64) {
    const bytes = Uint8Array.from(atob(answer.value_base64), (letter) => letter.charCodeAt(0));
    return [...bytes.slice(0, 4096)].map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
  }
  if (answer.value == null) return "(no value)";
  try {
    return JSON.stringify(JSON.parse(answer.value), null, 2);
  } catch {
    return answer.value.slice(0, 65536);
  }
}
