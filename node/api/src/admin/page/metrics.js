// What the node counts, as its /metrics says it, looked at every other second since the page was
// opened. Rates and quantiles are of the time between two looks.

import { send } from "./ask.js";

const TIMEOUT_MS = 6000;
const KEPT = 150;
const LINE = /^([a-z_]+)(?:\{(.*)\})? ([^ ]+)$/;
const LABEL = /([a-z_]+)="((?:[^"\\]|\\.)*)"/g;

/** `{at, values: Map of name to [{labels, value}]}`, the newest last. */
export const looks = [];

export async function look() {
  const answer = await send("/metrics", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const values = new Map();
  for (const line of (await answer.text()).split("\n")) {
    const found = LINE.exec(line);
    if (!found) continue;
    const [, name, labels = "", value] = found;
    if (!values.has(name)) values.set(name, []);
    values.get(name).push({ labels: Object.fromEntries([...labels.matchAll(LABEL)].map((l) => [l[1], l[2]])), value: Number(value) });
  }
  looks.push({ at: Date.now() / 1000, values });
  if (looks.length > KEPT) looks.shift();
}

/** Of all series of a name with these labels. */
export function sum(look, name, labels = {}) {
  const has = (series) => Object.entries(labels).every(([label, value]) => series.labels[label] === value);
  return (look.values.get(name) ?? []).filter(has).reduce((sum, series) => sum + series.value, 0);
}

/** One number for each time between two looks. */
export function between(measure) {
  return looks.slice(1).map((look, at) => measure(looks[at], look, look.at - looks[at].at));
}

/** A second, of a counter; none where the node has begun anew. */
export function rate(name, labels) {
  return between((before, after, seconds) => {
    const more = sum(after, name, labels) - sum(before, name, labels);
    return more < 0 ? null : more / seconds;
  });
}

/** In milliseconds, of a histogram of seconds: the upper end of the bucket it is in. */
export function quantile(share, name, labels) {
  return between((before, after) => {
    const counts = new Map();
    for (const [look, sign] of [[after, 1], [before, -1]]) {
      for (const series of look.values.get(`${name}_bucket`) ?? []) {
        if (Object.entries(labels).some(([label, value]) => series.labels[label] !== value)) continue;
        const end = series.labels.le === "+Inf" ? Infinity : Number(series.labels.le);
        counts.set(end, (counts.get(end) ?? 0) + sign * series.value);
      }
    }
    const all = counts.get(Infinity);
    if (!(all > 0)) return null;
    const ends = [...counts.keys()].sort((one, other) => one - other);
    const end = ends.find((end) => counts.get(end) >= share * all);
    return Number.isFinite(end) ? end * 1000 : null;
  });
}
