// What the view of data shows. Its address has all of that.

import { hexOf, textOf } from "./bytes.js";
import { keepAddress } from "./elements.js";

/** @import { Bytes } from "./api.js" */
/** `filters` are the conditions of the selected facets. @typedef {{ index: string, q: string, sort: string, filters: string[] }} Search */

export const shown = {
  /** Empty until the view is opened. */
  db: "",
  prefix: "",
  /** Its results replace the keys of the prefix. @type {Search | null} */
  search: null,
  /** It stays after a failed request, so that it opens after a login. @type {Bytes | null} */
  key: null,
};

export function keepDataAddress() {
  const { db, prefix, search, key } = shown;
  const list = search
    ? [["index", search.index], ["q", search.q], ["sort", search.sort], ...search.filters.map((filter) => ["filter", filter])]
    : [["prefix", prefix]];
  const keyText = key && textOf(key);
  const ofKey = key && keyText === null ? ["key_hex", hexOf(key).replaceAll(" ", "")] : ["key", keyText ?? ""];
  keepAddress("data", [["db", db], ...list, ofKey]);
}
