// Renders one key: its value, its metadata and the node's explanation of its state.

import { element, span } from "../dom.js";
import { bytes } from "../format.js";
import { hex, inOrder, label } from "./bytes.js";
import { indent } from "./json.js";

const TEXT_PREVIEW_MAX = 65536;
const BINARY_PREVIEW_MAX = 4096;

/**
 * @param {string} key
 * @param {import("./api.js").Entry | undefined} entry
 * @param {string | null} inspection The JSON text of `/v1/inspect`.
 * @param {HTMLElement[]} buttons
 * @returns {HTMLElement}
 */
export function detail(key, entry, inspection, buttons) {
  /** @type {{why: string[], policy: {match: string} | null} | null} */
  const known = inspection === null ? null : JSON.parse(inspection);
  const panel = element("div", { class: "panel" },
    element("h2", { class: "name" }, label(key)),
    element("p", { class: "actions" }, ...buttons),
    ...(entry ? [facts(entry, known?.policy?.match), ...preview(entry)] : [element("p", { class: "faint" }, "No value is stored.")]));
  if (inspection !== null) {
    panel.append(
      element("h2", {}, "Explanation"),
      element("pre", {}, inOrder(known?.why.join("\n") ?? "")),
      element("details", {}, element("summary", {}, "Details"), element("pre", {}, inOrder(indent(inspection)))));
  }
  return panel;
}

/**
 * Describes how long an entry stays fresh.
 * @param {import("./api.js").Entry} entry
 * @returns {string}
 */
export function freshness({ ttl_ms: ttl }) {
  if (ttl === null) return "no expiry";
  return ttl < 0 ? `stale for ${span(-ttl)}` : `${span(ttl)}`;
}

/**
 * @param {import("./api.js").Entry} entry
 * @param {string | undefined} policy The pattern of the matching policy.
 * @returns {HTMLElement}
 */
function facts(entry, policy) {
  const rows = [
    ["State", entry.state],
    ["Version", String(entry.version)],
    ["Age", span(entry.age_ms)],
    ["Fresh for", freshness(entry)],
    ["Size", entry.entry && bytes(entry.entry.size_bytes)],
    ["Content type", entry.content_type],
    ["Policy", policy],
    ["Upstream", entry.upstream],
    ["Tags", entry.entry?.tags.join(", ")],
  ].filter(([, value]) => value);
  return element("dl", {}, ...rows.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, inOrder(value ?? ""))]));
}

/**
 * Shows JSON indented, other text unchanged, and binary data in hexadecimal.
 * @param {import("./api.js").Entry} entry
 * @returns {HTMLElement[]}
 */
function preview(entry) {
  const binary = entry.value_base64 !== undefined;
  const value = entry.value_base64 === undefined ? entry.value ?? "" : atob(entry.value_base64);
  const limit = binary ? BINARY_PREVIEW_MAX : TEXT_PREVIEW_MAX;
  const start = value.slice(0, limit);
  const shown = element("pre", {}, binary ? Array.from(start, hex).join(" ") : inOrder(indent(start)));
  if (value.length <= limit) return [shown];
  const note = `Showing the first ${limit.toLocaleString("en")} ${binary ? "bytes" : "characters"}. Use holdfast get for the whole value.`;
  return [shown, element("p", { class: "warn" }, note)];
}
