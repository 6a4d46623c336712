// The keys of a prefix, page by page.

import { bytesOf, formatText, formatValue, plainTextOf } from "./bytes.js";
import { shown } from "./data-state.js";
import { make } from "./elements.js";
import { count, formatBytes, formatTtl, isCollection, known, typeName } from "./format.js";
import { binaryTag, keyCell, showPage } from "./pages.js";
import { requestJson, serverTimeout } from "./requests.js";

/** @import { Listed } from "./api.js" */
/** @import { Loader } from "./pages.js" */

const KEYS_PER_PAGE = 20;

/** @param {string} prefix */
export function listKeys(prefix) {
  Object.assign(shown, { prefix, search: null });
  showPage(loaderOf(shown.db, prefix, []));
}

/**
 * @param {string} db
 * @param {string} prefix
 * @param {string[]} cursors Of this page, and of those before it.
 * @returns {Loader}
 */
function loaderOf(db, prefix, cursors) {
  return async () => {
    const query = new URLSearchParams({ db, prefix, limit: String(KEYS_PER_PAGE), cursor: cursors.at(-1) ?? "", timeout: serverTimeout() });
    /** @type {{ items: Listed[], cursor: string | null }} */
    const { items, cursor } = await requestJson(`v1/kv?${query}`);
    const scope = prefix === "" ? "" : ` with the prefix "${formatText(prefix, 40)}"`;
    const none = prefix.endsWith("*") ? "no keys: a prefix is not a pattern, so try it without the *" : `no keys${scope}`;
    const some = `page ${cursors.length + 1}, ${count(items.length, "key")}${scope}${cursor ? "" : ", the last page"}`;
    return {
      heads: ["key", "type", "value", "TTL", "version"],
      rows: items.map(itemRow),
      summary: items.length === 0 ? none : some,
      back: cursors.length > 0 ? loaderOf(db, prefix, cursors.slice(0, -1)) : undefined,
      next: cursor === null ? undefined : loaderOf(db, prefix, [...cursors, cursor]),
    };
  };
}

/** @param {Listed} item */
function itemRow(item) {
  return make("tr", null,
    keyCell(bytesOf(item, "key")),
    make("td", { class: "muted" }, typeName(item.type)),
    valueCell(item),
    make("td", null, known(item.expires_at_ms, formatTtl)),
    make("td", null, String(item.version)));
}

/** @param {Listed} item */
function valueCell(item) {
  if (isCollection(item.type)) return make("td", { class: "muted" }, known(item.length, (items) => count(items, "item")));
  const value = bytesOf(item, "value");
  const start = formatValue(value, plainTextOf(value) === null ? 10 : 30);
  return make("td", null, start, " ", make("span", { class: "size muted" }, formatBytes(value.length)), binaryTag(value));
}
