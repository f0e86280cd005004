// Elements, made without a line of HTML: whatever a key or a value holds, it stays text.

/** `element("td", { class: "number" }, 7, other)`; a property that is a function listens. */
export function element(name, properties = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (typeof value === "function") made.addEventListener(key, value);
    else if (value === true) made.setAttribute(key, "");
    else if (value !== false && value != null) made.setAttribute(key, value);
  }
  made.append(...children.filter((child) => child != null).map((child) => (child instanceof Node ? child : String(child))));
  return made;
}

/** Columns are `[title, cell, isNumber]`; `cell` makes text or an element of a row. */
export function table(columns, rows, empty = "No data.") {
  if (!rows.length) return element("p", { class: "faint" }, empty);
  const kind = (isNumber) => (isNumber ? { class: "number" } : {});
  const head = columns.map(([title, , isNumber]) => element("th", kind(isNumber), title));
  const body = rows.map((row) =>
    element("tr", {}, ...columns.map(([, cell, isNumber]) => element("td", kind(isNumber), cell(row) ?? "—"))),
  );
  return element("div", { class: "wide" },
    element("table", {}, element("thead", {}, element("tr", {}, ...head)), element("tbody", {}, ...body)));
}

/** A time that people read: 950 ms, 3.2 s, 5 min, 4 h, 2 d. */
export function span(ms) {
  if (ms == null) return null;
  const sign = ms < 0 ? "−" : "";
  const size = Math.abs(ms);
  for (const [unit, length] of [["d", 864e5], ["h", 36e5], ["min", 6e4], ["s", 1e3]]) {
    if (size >= length * 2 || (unit === "s" && size >= length)) return `${sign}${round(size / length)} ${unit}`;
  }
  return `${sign}${round(size)} ms`;
}

export function round(number) {
  return number >= 100 ? Math.round(number).toLocaleString("en") : Number(number.toPrecision(2)).toString();
}
