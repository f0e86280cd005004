// The Overview view: cluster-wide figures, nodes, placement and upstreams. `verdict.js` renders the verdict above it.

import { chart } from "../chart.js";
import { element, round } from "../dom.js";
import { percent } from "../format.js";
import { nodeTable } from "./nodes.js";
import { placementSection } from "./placement.js";
import { proxyProtection } from "./protection.js";
import { proxyTable } from "./proxies.js";
import { average, hitRatio } from "./rates.js";
import { upstreamSavings } from "./savings.js";
import { upstreamTable } from "./upstreams.js";
import { replace } from "./verdict.js";

const WINDOW_SECONDS = 30;

/**
 * @param {import("./feed.js").OverviewFeed} feed
 * @returns {{place: HTMLElement, update: () => void}}
 */
export function overview(feed) {
  const [figures, nodes, upstreams] = [element("div"), element("div"), element("div")];
  const proxies = element("div");
  const proxySection = element("div", { hidden: true }, element("h2", {}, "Proxies on this node"), proxies);
  const protection = element("div");
  const protectionSection = element("section", { hidden: true, "aria-label": "Outage protection" },
    element("h2", {}, "Outage protection"), protection);
  const savings = element("div");
  const savingsSection = element("section", { hidden: true, "aria-label": "Calls saved" },
    element("h2", {}, "Calls saved in the last five minutes"), savings);
  const shards = element("div");
  const shardSection = element("section", { hidden: true, "aria-label": "Placement" }, element("h2", {}, "Placement"), shards);
  const times = () => feed.samples.map((sample) => sample.at / 1000);
  /** @param {keyof import("./rates.js").Rates} counter */
  const line = (counter) => [counter, () => feed.samples.map((sample) => sample.rates?.[counter] ?? null)];
  const charts = [
    chart("Reads per second, all nodes", [line("hits"), line("misses")], times),
    chart("Refreshes per second, all nodes", [line("refreshes")], times),
  ];
  const place = element("div", { hidden: true }, figures,
    element("h2", {}, "Nodes"), nodes,
    shardSection,
    element("h2", {}, "Upstreams"), upstreams,
    savingsSection,
    protectionSection,
    proxySection,
    element("div", { class: "charts" }, ...charts.map((one) => one.place)));
  return {
    place,
    update() {
      place.hidden = feed.denied || feed.latest === null;
      if (!feed.latest) return;
      replace(figures, tiles(feed.latest, feed.samples));
      replace(nodes, nodeTable(feed.latest));
      const { cluster } = feed.latest;
      shardSection.hidden = !cluster.placement;
      if (cluster.placement) replace(shards, placementSection(cluster, cluster.placement));
      replace(upstreams, upstreamTable(feed.latest));
      const suggestions = feed.latest.lifetimes?.suggestions ?? [];
      const allSavings = feed.latest.upstream_status.upstreams.flatMap((upstream) => upstreamSavings(upstream, suggestions) ?? []);
      savingsSection.hidden = allSavings.length === 0;
      replace(savings, element("div", {}, ...allSavings));
      const allProxies = feed.latest.upstream_status.upstreams.flatMap((upstream) => upstream.proxies ?? []);
      protectionSection.hidden = allProxies.length === 0;
      replace(protection, element("div", {}, ...allProxies.map(proxyProtection)));
      proxySection.hidden = !feed.latest.proxies?.length;
      replace(proxies, proxyTable(feed.latest.proxies ?? []));
      for (const one of charts) one.update();
    },
  };
}

/**
 * @param {import("./feed.js").Overview} latest
 * @param {import("./rates.js").Sample[]} samples
 * @returns {HTMLElement}
 */
function tiles(latest, samples) {
  const usages = latest.nodes.flatMap(({ usage }) => usage ?? []);
  const rates = average(samples, WINDOW_SECONDS * 1000);
  const [recent, overall] = [rates && hitRatio([rates]), hitRatio(usages)];
  const scope = usages.length < latest.nodes.length ? `${usages.length} of ${latest.nodes.length} nodes` : "all nodes";
  const period = `${scope}, last ${WINDOW_SECONDS} s`;
  return element("div", { class: "tiles" },
    voters(latest),
    recent === null
      ? tile("Hit ratio", overall === null ? null : percent(overall), overall === null ? "no reads yet" : `${scope}, since their start`)
      : tile("Hit ratio", percent(recent), period),
    tile("Reads per second", rates && round(rates.hits + rates.misses), period),
    tile("Refreshes per second", rates && round(rates.refreshes), period));
}

/**
 * Shows the voters of the shard that is closest to losing its quorum.
 * @param {import("./feed.js").Overview} latest
 * @returns {HTMLElement}
 */
function voters({ quorum }) {
  if (!quorum) return tile("Reachable voters", null, "this node is not in a cluster");
  const { voters: all, reachable, needed, intact } = quorum;
  const level = !intact ? "bad" : reachable < all ? "warn" : "";
  return tile("Reachable voters", `${reachable} of ${all}`, intact ? "the quorum is intact" : `a quorum needs ${needed}`, level);
}

/**
 * @param {string} title
 * @param {string | null} value
 * @param {string} note
 * @param {string} [level]
 * @returns {HTMLElement}
 */
function tile(title, value, note, level) {
  return element("div", { class: "tile", role: "group", "aria-label": title },
    element("div", {}, title), element("strong", { class: level }, value ?? "—"), element("div", { class: "faint" }, note));
}
