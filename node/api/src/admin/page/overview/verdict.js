// Renders the verdict of `holdfast check` above every view: in full on the overview, and as one line
// elsewhere. Data that is no longer current gets the verdict UNKNOWN.

import { element } from "../dom.js";
import { hasLeaders } from "./feed.js";

/**
 * Updates the verdict, the serving node's name, and the classes that mute the rest of the page.
 * @param {import("./feed.js").OverviewFeed} feed
 * @param {boolean} full Whether to list the findings.
 */
export function showVerdict(feed, full) {
  const { current, latest, denied } = feed;
  document.body.classList.toggle("outdated", !denied && latest !== null && current === null);
  document.body.classList.toggle("leaderless", current !== null && !hasLeaders(current));
  replace(document.getElementById("serving"), element("span", {}, latest ? `Served by ${latest.node}` : ""));
  replace(document.getElementById("verdict"), verdict(feed, full));
}

/**
 * Replaces an element's content only if it differs, so that polling does not clear a text selection.
 * @param {HTMLElement | null} parent
 * @param {HTMLElement} content
 */
export function replace(parent, content) {
  if (!content.isEqualNode(parent?.firstChild ?? null)) parent?.replaceChildren(content);
}

/**
 * @param {import("./feed.js").OverviewFeed} feed
 * @param {boolean} full
 * @returns {HTMLElement}
 */
function verdict({ current, latest, receivedAt, error, denied }, full) {
  if (denied) {
    if (!full) return element("div");
    return card("UNKNOWN", "The overview needs admin access", element("p", {},
      "Enter an admin's access token above, or ", element("a", { href: "#keys" }, "browse the keys"),
      ` that you may read. The node responded: ${error}`));
  }
  if (!current) {
    if (error === null) return card("UNKNOWN", "Loading the cluster's status…");
    const since = latest && `The data below is from ${new Date(receivedAt).toLocaleTimeString()} and may be wrong.`;
    return card("UNKNOWN", `No status from ${latest?.node ?? "this node"}`, element("p", {}, error), since && element("p", {}, since));
  }
  if (current.findings.length === 0) return full ? card(current.verdict, current.summary) : element("div");
  if (!full) return card(current.verdict, current.summary, element("a", { href: "#overview" }, "Show the findings and advice"));
  const [worst, ...others] = current.findings;
  const findings = others.map(({ severity, problem, advice }) => element("li", {},
    element("span", { class: severity === "CRITICAL" ? "bad" : "warn" }, severity.toLowerCase()),
    element("div", {}, element("strong", {}, problem), element("p", {}, advice))));
  return card(current.verdict, worst.problem, element("p", {}, worst.advice), element("ul", {}, ...findings));
}

/**
 * @param {string} level
 * @param {string} title
 * @param {(HTMLElement | null)[]} body
 * @returns {HTMLElement}
 */
function card(level, title, ...body) {
  return element("div", { class: `verdict ${level.toLowerCase()}` },
    element("h2", {}, element("span", { class: "badge" }, level), " ", title), ...body);
}
