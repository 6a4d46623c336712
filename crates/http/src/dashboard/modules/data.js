// The view of data: a list of keys or the results of a search, beside the form of one key.

import { bytesOfHex, encoder } from "./bytes.js";
import { shown } from "./data-state.js";
import { byId, followInput, inputById, selectById } from "./elements.js";
import { listenToIndexes, loadIndexes, markActiveIndex, showIndexes } from "./indexes.js";
import { clearKey, listenToKeyForm, openKey, showKeyResult } from "./key-form.js";
import { listKeys } from "./key-list.js";
import { listenToWrites } from "./key-writes.js";
import { databaseOptions, placeOf, showPrefixes } from "./login.js";
import { listenToPages, reloadPage } from "./pages.js";
import { failureOf } from "./requests.js";
import { showSearch } from "./search.js";

/**
 * Opens an address such as `#data?db=3&key=jobs`. Without parameters, the view stays as it was.
 * @param {string} _rest
 * @param {URLSearchParams} query
 */
export function openData(_rest, query) {
  if (query.size === 0 && shown.db !== "") {
    loadIndexes();
    reloadPage();
    return;
  }
  const { db, prefix } = placeOf(query);
  const [index, key, hex] = ["index", "key", "key_hex"].map((name) => query.get(name));
  openDatabase(db);
  try {
    if (key !== null) openKey(encoder.encode(key));
    else if (hex !== null) openKey(bytesOfHex(hex));
  } catch (error) {
    showKeyResult(failureOf(error).message, "bad");
  }
  inputById("prefix").value = prefix;
  if (index === null) listKeys(prefix);
  else showSearch({ index, q: query.get("q") ?? "", sort: query.get("sort") ?? "", filters: query.getAll("filter") });
}

/** Removes the content of the previous database, because it must not stay if a request fails. @param {string} db */
function openDatabase(db) {
  shown.db = selectById("database").value = db;
  clearKey();
  byId("items").hidden = true;
  showPrefixes("data", db);
  showIndexes([]);
  loadIndexes();
}

export function listenToData() {
  const prefix = inputById("prefix");
  byId("database").append(...databaseOptions());
  byId("database").addEventListener("change", () => {
    openDatabase(selectById("database").value);
    listKeys(prefix.value);
  });
  followInput(prefix, () => listKeys(prefix.value));
  listenToKeyForm();
  listenToWrites();
  listenToPages(markActiveIndex);
  listenToIndexes();
}
