// Indents JSON without decoding it. `JSON.parse` would round large numbers, turn `1.10` into `1.1`,
// reorder numeric keys and drop duplicate ones.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;
/** Bounds the output for deeply nested documents. */
const INDENT_MAX = 32;

/**
 * Changes only the whitespace between tokens. Returns text that is not JSON unchanged.
 * @param {string} text
 * @returns {string}
 */
export function indent(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  const spaced = (text.match(TOKEN) ?? []).map((token) => {
    switch (token) {
      case "{":
      case "[":
        depth += 1;
        return token + newline();
      case "}":
      case "]":
        depth -= 1;
        return newline() + token;
      case ",":
        return token + newline();
      case ":":
        return ": ";
      default:
        return token;
    }
  });
  return spaced.join("");
}
