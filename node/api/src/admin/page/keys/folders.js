// Lists a prefix like a directory. Scan has no delimiter, so this module groups the keys itself and
// moves the cursor past large folders.

import { cursorAt, scan } from "./api.js";

const PAGE_ROWS = 50;
/** Keys per request, and the count at which the rest of a folder is skipped. */
const SCAN_LIMIT = 100;
/** A page ends early after this many requests. */
const REQUESTS_MAX = 40;

/**
 * One key, or a folder of `count` keys. A folder with a single key is shown as that key.
 * @typedef {object} Row
 * @property {import("./api.js").Entry} first
 * @property {string | null} folder The key up to and including the next separator.
 * @property {number} count
 * @property {boolean} truncated Whether the folder may have more keys than `count`.
 */

/**
 * Reads one page of the keys and folders directly under `prefix`.
 * @param {{prefix: string, separator: string, cursor: string, token: string}} request An empty separator lists every key.
 * @returns {Promise<{rows: Row[], next: string}>} `next` is empty after the last page.
 */
export async function listFolder({ prefix, separator, cursor, token }) {
  /** @type {Row[]} */
  const rows = [];
  for (let requests = 0; requests < REQUESTS_MAX; requests += 1) {
    const page = await scan(prefix, { limit: String(SCAN_LIMIT), keys_only: "true", cursor, token });
    for (const entry of page.entries) {
      const end = separator ? entry.key.indexOf(separator, prefix.length) : -1;
      const folder = end < 0 ? null : entry.key.slice(0, end + 1);
      const last = rows.at(-1);
      if (folder !== null && last?.folder === folder) last.count += 1;
      else if (rows.length === PAGE_ROWS) return { rows, next: cursorAt(entry.key) };
      else rows.push({ first: entry, folder, count: 1, truncated: false });
    }
    cursor = page.cursor;
    if (!cursor) break;
    const last = rows.at(-1);
    if (!last?.folder) continue;
    if (last.count >= SCAN_LIMIT) {
      last.truncated = true;
      cursor = cursorAt(last.folder.slice(0, -1) + String.fromCharCode(separator.charCodeAt(0) + 1));
    } else if (requests === REQUESTS_MAX - 1) {
      // The next page counts this folder from its start.
      rows.pop();
      cursor = cursorAt(last.first.key);
    }
  }
  return { rows, next: cursor };
}
