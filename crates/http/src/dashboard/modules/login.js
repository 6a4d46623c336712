// The user's token, and the keys that it may read.

import { formatText } from "./bytes.js";
import { byId, inputById, make } from "./elements.js";
import { TOKEN, requestJson } from "./requests.js";
import { DATABASES, state } from "./state.js";

/** @import { Rights } from "./api.js" */

export function listenToLogin() {
  byId("login-form").addEventListener("submit", (event) => {
    event.preventDefault();
    sessionStorage.setItem(TOKEN, inputById("token").value.trim());
    location.reload();
  });
  byId("logout").addEventListener("click", () => {
    sessionStorage.removeItem(TOKEN);
    // The next user may have other prefixes.
    history.replaceState(null, "", location.hash.split("?")[0] || "#");
    location.reload();
  });
  // A link cannot send the token.
  const hasToken = sessionStorage.getItem(TOKEN) !== null;
  byId("raw-links").hidden = hasToken;
  byId("logout").hidden = !hasToken;
}

/** After a failure, the views begin with all keys, and report their own failures. */
export async function loadRights() {
  /** @type {Rights | null} */
  const rights = await requestJson("v1/rights").catch(() => null);
  if (rights === null) return;
  const prefixes = rights.read.filter((prefix) => typeof prefix === "string").sort();
  state.readable = { prefixes, databases: rights.databases };
}

/** The database and the prefix of an address. Without them, a view begins where the user may read. @param {URLSearchParams} query */
export function placeOf(query) {
  const { prefixes, databases } = state.readable;
  const db = query.get("db") ?? "";
  return {
    db: String(/^\d+$/.test(db) && Number(db) < DATABASES ? Number(db) : (databases[0] ?? 0)),
    prefix: query.get("prefix") ?? prefixes[0] ?? "",
  };
}

export const databaseOptions = () => Array.from({ length: DATABASES }, (_, number) => make("option", null, String(number)));

/**
 * Links to each prefix of a user who may not read all keys.
 * @param {string} view
 * @param {string} db
 */
export function showPrefixes(view, db) {
  const { prefixes } = state.readable;
  const link = (/** @type {string} */ prefix) => make("a", { href: `#${view}?${new URLSearchParams({ db, prefix })}` }, formatText(prefix));
  const words = prefixes.length > 0 ? "You may read the keys that begin with " : "You may read no keys.";
  byId(`${view}-prefixes`).hidden = prefixes.includes("");
  byId(`${view}-prefixes`).replaceChildren(words, ...prefixes.flatMap((prefix, at) => [at > 0 ? ", " : "", link(prefix)]));
}
