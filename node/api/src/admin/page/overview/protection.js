// Renders the share of each HTTP proxy's recent responses that would not survive an outage, by cause.

import { element, span, table } from "../dom.js";
import { percent } from "../format.js";
import { fromText, label } from "../keys/bytes.js";

/** After this long without a response, the summary says how old it is. */
const QUIET_MS = 60_000;
/** Precedes the key with which an explanation may end. */
const RECENT_URL = " Recent URL: ";

/** @typedef {import("./feed.js").UnprotectedCause} UnprotectedCause */

/**
 * @param {import("./feed.js").ProxyProtection} proxy
 * @returns {HTMLElement}
 */
export function proxyProtection({ name, responses, unprotected, causes, idle_ms: idle }) {
  /** @param {number} part */
  const share = (part) => (part > 0 && part * 1000 < responses ? "<0.1%" : percent(part / responses));
  const counts = [unprotected, responses].map((count) => count.toLocaleString("en")).join(" of ");
  const age = idle !== null && idle >= QUIET_MS ? ` The last was ${span(idle)} ago.` : "";
  const summary = responses === 0 ? ["no responses yet."] : [
    element("strong", { class: unprotected ? "warn" : "good" }, share(unprotected)),
    ` of recent responses on all nodes (${counts}) would not survive an outage.${age}`,
  ];
  return element("div", { role: "group", "aria-label": `Proxy ${name}` },
    element("p", {}, `Proxy ${name}: `, ...summary),
    causes.length === 0 ? null : table([
      ["Share", (/** @type {UnprotectedCause} */ cause) => (cause.cause === "body_links" ? "some" : share(cause.responses)), true],
      ["Cause", (/** @type {UnprotectedCause} */ cause) => cause.explanation.split(RECENT_URL)[0]],
      ["Recent URL", recentUrl],
      ["Remedy", remedy],
    ], causes));
}

/**
 * @param {UnprotectedCause} cause
 * @returns {HTMLElement | null} Nothing if the viewer may read none of the recent keys.
 */
function recentUrl(cause) {
  const key = cause.explanation.split(RECENT_URL)[1];
  return key ? label(fromText(key)) : null;
}

/**
 * Shows the settings, which the node puts in backticks, as code.
 * @param {UnprotectedCause} cause
 * @returns {HTMLElement}
 */
function remedy(cause) {
  return element("span", {}, ...cause.remedy.split("`").map((text, index) => (index % 2 ? element("code", {}, text) : text)));
}
