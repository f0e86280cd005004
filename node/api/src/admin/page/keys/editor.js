// The form that sets a key. A write is conditional, so replacing a value that the user has not seen
// needs a confirmation.

import { element } from "../dom.js";
import { set } from "./api.js";
import { display, fromText } from "./bytes.js";

/** The stale window that the API treats as unlimited: 10,000 years. */
const FOREVER = "315576000000s";

/**
 * @param {object} options
 * @param {string} options.key The key to edit, or the initial text of a new key.
 * @param {import("./api.js").Entry} [options.entry] The stored entry, when editing.
 * @param {import("./view.js").Act} options.act
 * @param {(key: string, token: string) => Promise<void>} options.saved
 * @param {() => void} options.cancelled
 * @returns {HTMLFormElement}
 */
export function editor({ key: initialKey, entry, act, saved, cancelled }) {
  // A text area cannot hold binary data, and turns carriage returns into line feeds.
  const isLossy = entry !== undefined && (entry.value_base64 !== undefined || Boolean(entry.value?.includes("\r")));
  const storedTags = entry?.entry?.tags ?? [];
  const lifetime = lifetimeOf(entry);

  const name = element("input", { required: true, readonly: entry !== undefined, spellcheck: "false", value: display(initialKey) });
  const value = element("textarea", { rows: 8, spellcheck: "false", required: isLossy });
  value.value = isLossy ? "" : entry?.value ?? "";
  const tags = element("textarea", { rows: 2, placeholder: "One per line" });
  tags.value = storedTags.join("\n");
  const initialTags = tags.value;
  const fields = {
    content_type: element("input", { placeholder: "none", value: entry?.content_type }),
    ttl: element("input", { placeholder: "such as 10min", value: lifetime.ttl }),
    stale_while_revalidate: element("input", { placeholder: "default", value: lifetime.revalidate }),
    stale_if_error: element("input", { placeholder: "default", value: lifetime.error }),
  };
  const submit = element("button", { class: "primary" }, "Save");

  async function save() {
    // Escapes in the initial text stand for bytes; what the user typed after it is literal.
    const shown = display(initialKey);
    const key = name.value.startsWith(shown) ? initialKey + fromText(name.value.slice(shown.length)) : fromText(name.value);
    const options = new URLSearchParams();
    for (const [field, input] of Object.entries(fields)) {
      if (input.value.trim()) options.set(field, input.value.trim());
    }
    for (const tag of tags.value === initialTags ? storedTags : tags.value.split("\n").filter(Boolean)) {
      options.append("tags", tag);
    }
    const condition = entry ? ["if_version", String(entry.version)] : ["if_absent", "true"];
    let token;
    try {
      token = await set(key, value.value, new URLSearchParams([...options, condition]));
    } catch (error) {
      if (/** @type {{status?: number}} */ (error).status !== 412) throw error;
      const conflict = entry ? "has changed since you opened it" : "already has a value";
      if (!confirm(`"${display(key)}" ${conflict}. Overwrite it?`)) return;
      token = await set(key, value.value, options);
    }
    await saved(key, token);
  }

  /** @param {Event} event */
  async function submitted(event) {
    event.preventDefault();
    submit.disabled = true;
    await act(save);
    submit.disabled = false;
  }

  return element("form", { class: "panel editor", submit: submitted },
    element("h2", {}, entry ? "Edit key" : "New key"),
    labelled("Key", name),
    labelled("Value", value),
    isLossy ? element("p", { class: "warn" }, "The stored value is binary or contains carriage returns, so it cannot be edited here. Saving replaces it.") : null,
    element("div", { class: "columns" },
      labelled("Content type", fields.content_type),
      labelled("TTL", fields.ttl),
      labelled("Stale while revalidate", fields.stale_while_revalidate),
      labelled("Stale if error", fields.stale_if_error)),
    labelled("Tags", tags),
    element("p", { class: "faint" }, "Without a TTL, the key follows its policy, or never expires if it has none."),
    element("p", { class: "actions" }, submit, element("button", { type: "button", click: cancelled }, "Cancel")));
}

/**
 * @param {string} title
 * @param {HTMLElement} input
 * @returns {HTMLElement}
 */
function labelled(title, input) {
  return element("label", {}, element("span", {}, title), input);
}

/**
 * Returns the durations that preserve an entry's remaining lifetime, or none if a policy decides it.
 * @param {import("./api.js").Entry | undefined} entry
 * @returns {{ttl?: string, revalidate?: string, error?: string}}
 */
function lifetimeOf(entry) {
  if (!entry?.entry?.fresh_until || entry.ttl_ms === null || entry.upstream) return {};
  const freshUntil = Date.parse(entry.entry.fresh_until);
  /** @param {number} ms */
  const seconds = (ms) => `${Math.max(1, Math.ceil(ms / 1000))}s`;
  /** @param {string | null} end */
  const windowUntil = (end) => {
    if (end === null) return FOREVER;
    return Date.parse(end) > freshUntil ? seconds(Date.parse(end) - freshUntil) : undefined;
  };
  return { ttl: seconds(entry.ttl_ms), revalidate: windowUntil(entry.entry.stale_until), error: windowUntil(entry.entry.expires_at) };
}
