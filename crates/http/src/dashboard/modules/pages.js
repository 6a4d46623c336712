// The table that shows one page of a list of keys, or of the results of a search.

import { formatValue, plainTextOf, textOf } from "./bytes.js";
import { keepDataAddress, shown } from "./data-state.js";
import { buttonById, byId, headCells, make, makeButton, showMessage } from "./elements.js";
import { openKey } from "./key-form.js";
import { failureOf, turns } from "./requests.js";
import { state } from "./state.js";

/** @import { Bytes } from "./api.js" */
/** @typedef {() => Promise<Page>} Loader */
/**
 * @typedef {object} Page
 * @property {string} summary
 * @property {string} [look] The class of the summary.
 * @property {string[]} [heads]
 * @property {HTMLElement[]} [rows]
 * @property {HTMLElement[]} [facets]
 * @property {Loader} [back]
 * @property {Loader} [next]
 */

const turn = turns();
/** @type {Loader | undefined} */
let present;
/** @type {Page} */
let page = { summary: "" };
let onLoad = () => {};

/** @param {Loader | undefined} load */
export async function showPage(load) {
  if (!load) return;
  const isLast = turn();
  present = load;
  keepDataAddress();
  onLoad();
  showMessage("scan-result", "loading …");
  buttonById("page-back").disabled = buttonById("page-next").disabled = true;
  const loaded = await load().catch(failedPage);
  if (!isLast()) return;
  page = loaded;
  const { heads = [], rows = [], facets = [] } = page;
  byId("facets").replaceChildren(...facets);
  byId("item-heads").replaceChildren(...headCells(heads));
  byId("item-rows").replaceChildren(...rows);
  byId("items").className = shown.search ? "rows hits" : "rows keys";
  byId("items").hidden = rows.length === 0;
  showMessage("scan-result", page.summary, page.look);
  buttonById("page-back").disabled = !page.back;
  buttonById("page-next").disabled = !page.next;
}

export const reloadPage = () => showPage(present);

/**
 * @param {unknown} error
 * @returns {Page}
 */
export function failedPage(error) {
  const advice = state.cluster?.authoritative === false ? ". Lists and searches need a quorum, but Get can read a single key." : "";
  return { summary: failureOf(error).message + advice, look: "bad" };
}

/** @param {() => void} listener It runs when a page begins to load. */
export function listenToPages(listener) {
  onLoad = listener;
  byId("page-next").addEventListener("click", () => showPage(page.next));
  byId("page-back").addEventListener("click", () => showPage(page.back));
}

/** @param {Bytes} bytes */
export const binaryTag = (bytes) => (plainTextOf(bytes) === null ? make("span", { class: "tag" }, textOf(bytes) === null ? "not UTF-8" : "binary") : null);

export const keyLink = (/** @type {Bytes} */ key) => makeButton({ class: "link" }, () => openKey(key), formatValue(key));

export const keyCell = (/** @type {Bytes} */ key) => make("td", null, keyLink(key), binaryTag(key));
