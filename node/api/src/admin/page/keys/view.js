// The Keys view: a folder listing beside the selected key. It reloads only when the user acts, so
// rows do not move under the pointer.

import { element, span, table } from "../dom.js";
import { inspect, invalidate, peek, refresh, remove } from "./api.js";
import { display, fromText, label } from "./bytes.js";
import { detail, freshness } from "./detail.js";
import { editor } from "./editor.js";
import { listFolder } from "./folders.js";

/**
 * Runs a user's action and displays its error, if any.
 * @typedef {(action: () => Promise<void>) => Promise<void>} Act
 * @typedef {import("./folders.js").Row} Row
 */

/**
 * @param {Act} act
 * @returns {{place: HTMLElement, update: () => Promise<void>}}
 */
export function keys(act) {
  const search = element("input", { type: "search", placeholder: "Key prefix", "aria-label": "Prefix" });
  const separator = element("select", { "aria-label": "Folder separator", change: () => act(() => list(prefix)) },
    element("option", { value: "/" }, "Folders at /"),
    element("option", { value: ":" }, "Folders at :"),
    element("option", { value: "" }, "No folders"));
  const listing = element("div");
  const selection = element("section", { "aria-live": "polite" });
  let prefix = "";
  /** The cursor of each page up to the current one. */
  let cursors = [""];
  // These counters discard a response that a later request has overtaken.
  let listRequests = 0;
  let selectRequests = 0;

  /**
   * @param {string | HTMLElement} title
   * @param {() => Promise<void>} action
   * @param {string} [kind]
   * @returns {HTMLButtonElement}
   */
  function button(title, action, kind) {
    return element("button", { type: "button", class: kind, click: () => act(action) }, title);
  }

  /**
   * @param {string} wanted
   * @param {string[]} [pages]
   * @param {string} [token]
   */
  async function list(wanted, pages = [""], token = "") {
    const request = ++listRequests;
    const { rows, next } = await listFolder({ prefix: wanted, separator: separator.value, cursor: pages.at(-1) ?? "", token });
    if (request !== listRequests) return;
    if (wanted !== prefix) search.value = display(wanted);
    [prefix, cursors] = [wanted, pages];
    const pager = element("p", { class: "actions" },
      pages.length > 1 ? button("Previous page", () => list(wanted, pages.slice(0, -1))) : null,
      next ? button("Next page", () => list(wanted, [...pages, next])) : null);
    listing.replaceChildren(breadcrumbs(), rowTable(rows), pager);
  }

  /** @returns {HTMLElement} */
  function breadcrumbs() {
    const crumbs = [button("All keys", () => list(""), "link")];
    for (let start = 0; start < prefix.length;) {
      const end = (separator.value && prefix.indexOf(separator.value, start) + 1) || prefix.length;
      crumbs.push(button(label(prefix.slice(start, end)), () => list(prefix.slice(0, end)), "key"));
      start = end;
    }
    return element("div", { class: "crumbs", role: "navigation", "aria-label": "Folders" }, ...crumbs);
  }

  /**
   * @param {Row[]} rows
   * @returns {HTMLElement}
   */
  function rowTable(rows) {
    /** @param {Row} row */
    const name = ({ first, folder, count }) => (folder !== null && count > 1
      ? button(label(folder), () => list(folder), "key folder")
      : button(label(first.key), () => select(first.key), "key"));
    /** @param {Row} row */
    const state = ({ first, count, truncated }) => (count > 1
      ? element("span", { class: "faint" }, `${count}${truncated ? "+" : ""} keys`)
      : element("span", { class: first.state === "FRESH" ? null : "warn" }, first.state));
    /** @type {(cell: (entry: import("./api.js").Entry) => unknown) => (row: Row) => unknown} */
    const ofKey = (cell) => (row) => (row.count > 1 ? "" : cell(row.first));
    return table([
      ["Key", name],
      ["State", state],
      ["Age", ofKey((entry) => span(entry.age_ms)), true],
      ["Fresh for", ofKey(freshness), true],
      ["Version", ofKey((entry) => entry.version), true],
      ["Upstream", ofKey((entry) => entry.upstream)],
    ], rows, "No keys match this prefix.");
  }

  /** @param {HTMLElement[]} content */
  function show(...content) {
    selectRequests += 1;
    selection.replaceChildren(...content);
    selection.scrollIntoView({ block: "nearest" });
  }

  /**
   * @param {string} key
   * @param {string} [token]
   */
  async function select(key, token = "") {
    const request = ++selectRequests;
    const [entry, inspection] = await Promise.all([peek(key, token), inspect(key, token)]);
    if (request !== selectRequests) return;
    show(detail(key, entry, inspection, [
      button("Edit", async () => edit(key, await peek(key, ""))),
      button("Invalidate", async () => changed(key, await invalidate(key))),
      button("Refresh", async () => changed(key, await refresh(key))),
      button("Delete", () => confirmDelete(key), "danger"),
    ]));
  }

  /**
   * @param {string} key
   * @param {string} token
   */
  async function changed(key, token) {
    await Promise.all([list(prefix, cursors, token), select(key, token)]);
  }

  /**
   * @param {string} key
   * @param {import("./api.js").Entry} [entry]
   */
  function edit(key, entry) {
    const form = editor({ key, entry, act, saved: changed, cancelled: () => (entry ? act(() => select(key)) : show()) });
    show(form);
    form.querySelector(entry ? "textarea" : "input")?.focus();
  }

  /** @param {string} key */
  async function confirmDelete(key) {
    if (!confirm(`Delete "${display(key)}" from the cluster? This cannot be undone.`)) return;
    const token = await remove(key);
    show(element("p", { class: "panel" }, "Deleted ", label(key), "."));
    await list(prefix, cursors, token);
  }

  /** @param {Event} event */
  function searched(event) {
    event.preventDefault();
    show();
    act(() => list(search.value === display(prefix) ? prefix : fromText(search.value)));
  }

  const toolbar = element("form", { class: "search", submit: searched },
    search, element("button", {}, "Search"), separator, button("New key", async () => edit(prefix), "primary"));
  return {
    place: element("div", {}, toolbar, element("div", { class: "browser" }, listing, selection)),
    async update() {
      if (!listing.hasChildNodes()) await list(prefix);
    },
  };
}
