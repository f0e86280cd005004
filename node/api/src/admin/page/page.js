// The page: which view is shown, and its update every other second while somebody looks.

import { use } from "./ask.js";
import { element } from "./dom.js";
import { keys } from "./keys/view.js";
import { look } from "./metrics.js";
import { OverviewFeed } from "./overview/feed.js";
import { showVerdict } from "./overview/verdict.js";
import { overview } from "./overview/view.js";
import * as views from "./views.js";

const EVERY_MS = 2000;
const TABS = [["Overview", () => overview(feed)], ["Cluster", views.cluster], ["Cache", views.cache], ["Refresh", views.refresh], ["Upstreams", views.upstreams], ["Keys", keys]];

const said = document.getElementById("said");
const place = document.getElementById("view");
const made = new Map();
let current;
let feed = new OverviewFeed();
// The error of a user's action stays until the next action; polling does not clear it.
const errors = { action: null, poll: null };

async function attempt(kind, run) {
  try {
    await run();
    errors[kind] = null;
  } catch (error) {
    errors[kind] = error.message;
  }
  showStatus();
}

function showStatus() {
  showVerdict(feed, current === made.get(0));
  // The verdict already reports a node that does not respond.
  const message = errors.action ?? (feed.error && !feed.denied ? null : errors.poll);
  if (said.textContent !== (message ?? "")) said.textContent = message;
  said.hidden = !message;
}

/** Runs what somebody asked for, and says why it failed, if it did. */
function act(run) {
  errors.action = null;
  showStatus();
  return attempt("action", run);
}

async function pollOverview() {
  await feed.poll();
  showStatus();
  made.get(0)?.update();
}

const tabs = TABS.map(([title]) =>
  element("button", { role: "tab", id: `tab-${title.toLowerCase()}`, "aria-controls": "view", click: () => { location.hash = title.toLowerCase(); } }, title));
document.querySelector("nav").append(...tabs);

function open() {
  const at = Math.max(0, TABS.findIndex(([title]) => `#${title.toLowerCase()}` === location.hash));
  tabs.forEach((tab, index) => tab.setAttribute("aria-selected", index === at));
  if (!made.has(at)) made.set(at, TABS[at][1](act));
  current = made.get(at);
  place.setAttribute("aria-labelledby", tabs[at].id);
  place.replaceChildren(current.place);
  errors.action = errors.poll = null;
  showStatus();
  attempt("poll", () => current.update());
}

document.getElementById("access").addEventListener("submit", (event) => {
  event.preventDefault();
  use(document.getElementById("token").value.trim());
  feed = new OverviewFeed();
  made.clear();
  open();
  pollOverview();
});

window.addEventListener("hashchange", open);
open();

document.addEventListener("visibilitychange", showStatus);

async function repeat(run) {
  try {
    if (!document.hidden) await run();
  } finally {
    setTimeout(repeat, EVERY_MS, run);
  }
}
// Separate loops, so that a slow view never delays the verdict.
repeat(pollOverview);
repeat(() => attempt("poll", async () => { await look(); await current.update(); }));
