// Converts keys between bytes, URLs and display text. A key need not be UTF-8, so the page holds it
// as a byte string: one character per byte, as `atob` returns.

import { element } from "../dom.js";

/** Control and format characters, which are invisible or reorder the text around them. */
const INVISIBLE = /([\p{Cc}\p{Cf}\p{Zl}\p{Zp}])/u;
const BIDI_CONTROL = /(\p{Bidi_Control})/u;
const NOT_PRINTABLE_ASCII = /([^ -~])/;

/**
 * Encodes text as UTF-8.
 * @param {string} text
 * @returns {string} A byte string.
 */
export function fromText(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
}

/**
 * Returns a key as text, with escapes for invisible characters and bytes that are not UTF-8.
 * @param {string} key
 * @returns {string}
 */
export function display(key) {
  return parts(key).join("");
}

/**
 * Like `display`, but highlights the escapes, to distinguish them from literal backslashes.
 * @param {string} key
 * @returns {HTMLElement}
 */
export function label(key) {
  const marked = parts(key).map((part, index) => (index % 2 ? element("mark", {}, part) : part));
  return element("bdi", {}, ...marked);
}

/**
 * Replaces the characters that would reorder a text with highlighted escapes.
 * @param {string} text
 * @returns {DocumentFragment}
 */
export function inOrder(text) {
  const shown = new DocumentFragment();
  text.split(BIDI_CONTROL).forEach((part, index) => shown.append(index % 2 ? element("mark", {}, display(fromText(part))) : part));
  return shown;
}

/**
 * Returns whether a key fits in a URL path. Browsers remove dot segments, and the node rejects NUL.
 * @param {string} key
 * @returns {boolean}
 */
export function fitsInPath(key) {
  return !key.includes("\0") && !key.split("/").some((segment) => segment === "." || segment === "..");
}

/**
 * Percent-encodes a key.
 * @param {string} key
 * @returns {string}
 */
export function toPath(key) {
  return key.replace(/[^\w-]/g, (byte) => `%${hex(byte)}`);
}

/**
 * Formats a byte as two hexadecimal digits.
 * @param {string} byte
 * @returns {string}
 */
export function hex(byte) {
  return byte.charCodeAt(0).toString(16).padStart(2, "0");
}

/**
 * Splits a key into literal text (at even indexes) and escapes.
 * @param {string} key
 * @returns {string[]}
 */
function parts(key) {
  const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  try {
    const text = decoder.decode(Uint8Array.from(key, (byte) => byte.charCodeAt(0)));
    return text.split(INVISIBLE).map((part, index) => (index % 2 ? `\\u{${part.codePointAt(0)?.toString(16)}}` : part));
  } catch {
    return key.split(NOT_PRINTABLE_ASCII).map((part, index) => (index % 2 ? `\\x${hex(part)}` : part));
  }
}
