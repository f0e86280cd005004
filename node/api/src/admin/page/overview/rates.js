// Derives cluster-wide rates from the nodes' counters. Each node is compared with its own previous
// report, so a node that restarts, joins or stops responding causes no spike.

/**
 * Events per second, summed over the nodes.
 * @typedef {{hits: number, misses: number, refreshes: number}} Rates
 * @typedef {{at: number, rates: Rates | null}} Sample
 * @typedef {import("./feed.js").Overview} Overview
 */

const COUNTERS = /** @type {const} */ (["hits", "misses", "refreshes"]);

/**
 * Computes the rates between two responses. They are null if no node is in both.
 * @param {number} at Milliseconds since the epoch.
 * @param {Overview | null} before
 * @param {Overview} after
 * @returns {Sample}
 */
export function sample(at, before, after) {
  /** @type {Rates | null} */
  let rates = null;
  for (const { name, usage } of after.nodes) {
    const earlier = before?.nodes.find((node) => node.name === name)?.usage;
    if (!usage || !earlier) continue;
    const seconds = (usage.uptime_ms - earlier.uptime_ms) / 1000;
    if (seconds <= 0 || COUNTERS.some((counter) => usage[counter] < earlier[counter])) continue;
    rates ??= { hits: 0, misses: 0, refreshes: 0 };
    for (const counter of COUNTERS) rates[counter] += (usage[counter] - earlier[counter]) / seconds;
  }
  return { at, rates };
}

/**
 * Averages the rates over the `windowMs` before the last sample.
 * @param {Sample[]} samples
 * @param {number} windowMs
 * @returns {Rates | null}
 */
export function average(samples, windowMs) {
  const start = (samples.at(-1)?.at ?? 0) - windowMs;
  const recent = samples.flatMap(({ at, rates }) => (rates && at > start ? [rates] : []));
  if (!recent.length) return null;
  /** @param {keyof Rates} counter */
  const mean = (counter) => recent.reduce((sum, rates) => sum + rates[counter], 0) / recent.length;
  return { hits: mean("hits"), misses: mean("misses"), refreshes: mean("refreshes") };
}

/**
 * Returns the share of reads that were hits, or null if there were no reads.
 * @param {{hits: number, misses: number}[]} counts
 * @returns {number | null}
 */
export function hitRatio(counts) {
  const hits = counts.reduce((sum, count) => sum + count.hits, 0);
  const misses = counts.reduce((sum, count) => sum + count.misses, 0);
  return hits + misses > 0 ? hits / (hits + misses) : null;
}
