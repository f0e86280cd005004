// Questions to the node that serves the page, by the REST API that every client has: who asks may do
// here what he may do there.

const TIMEOUT_MS = 30_000;

let token = "";

/** Kept in this page alone: gone when it is closed. */
export function use(given) {
  token = given;
}

/** The object of an answer; throws what its problem says. */
export async function ask(path, { method = "GET", body } = {}) {
  const headers = body === undefined ? {} : { "content-type": "application/json" };
  const answer = await send(path, { method, headers, body: body && JSON.stringify(body) });
  return answer.status === 204 ? {} : answer.json();
}

/**
 * Sends a request with the user's credentials. Throws on failure, with the HTTP `status` if there is one.
 * @param {string} path
 * @param {RequestInit} [options]
 * @returns {Promise<Response>}
 */
export async function send(path, options = {}) {
  const headers = new Headers(options.headers);
  if (token) headers.set("authorization", `Bearer ${token}`);
  // Relative to /ui/, so that a proxy's path prefix is kept.
  const response = await fetch(`..${path}`, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options, headers, cache: "no-store" }).catch(() => {
    const outcome = (options.method ?? "GET") === "GET" ? "" : " The request may still take effect.";
    throw new Error(`The node at ${location.host} does not respond.${outcome} Open this page on another node.`);
  });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({ detail: `${response.status} ${response.statusText}` }));
  throw Object.assign(new Error(problem.detail || problem.title), { status: response.status });
}

/** A key in a path. */
export function path(prefix, key) {
  return prefix + encodeURIComponent(key);
}
