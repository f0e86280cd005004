// The page: which view is shown, and its update every other second while somebody looks.

import { use } from "./ask.js";
import { element } from "./dom.js";
import { look } from "./metrics.js";
import * as views from "./views.js";

const EVERY_MS = 2000;
const TABS = [["Cluster", views.cluster], ["Cache", views.cache], ["Refresh", views.refresh], ["Upstreams", views.upstreams], ["Keys", views.keys]];

const said = document.getElementById("said");
const place = document.getElementById("view");
const made = new Map();
let current;

/** Runs what somebody asked for, and says why it failed, if it did. */
async function act(run) {
  try {
    await run();
    said.hidden = true;
  } catch (error) {
    said.textContent = error.message;
    said.hidden = false;
  }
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
  act(() => current.update());
}

document.getElementById("access").addEventListener("submit", (event) => {
  event.preventDefault();
  use(document.getElementById("token").value.trim());
  made.clear();
  open();
});

window.addEventListener("hashchange", open);
open();

async function turn() {
  if (!document.hidden) await act(async () => { await look(); await current.update(); });
  setTimeout(turn, EVERY_MS);
}
turn();
