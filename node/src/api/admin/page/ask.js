// Questions to the node that serves the page, by the REST API that every client has: who asks may do
// here what he may do there.

let token = "";

/** Kept in this page alone: gone when it is closed. */
export function use(given) {
  token = given;
}

/** The object of an answer; throws what its problem says. */
export async function ask(path, { method = "GET", body } = {}) {
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  if (body !== undefined) headers["content-type"] = "application/json";
  const answer = await fetch(path, { method, headers, body: body && JSON.stringify(body), cache: "no-store" });
  if (answer.status === 204) return {};
  const said = await answer.json().catch(() => ({ detail: `${answer.status} ${answer.statusText}` }));
  if (!answer.ok) throw new Error(said.detail || said.title);
  return said;
}

/** A key in a path. */
export function path(prefix, key) {
  return prefix + encodeURIComponent(key);
}
