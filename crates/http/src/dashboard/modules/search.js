// The results of a search, with their matching words marked, and the facets that narrow them.

import { bytesOf, bytesOfBase64, encoder, escapeText, formatText, formatValue, startOf } from "./bytes.js";
import { shown } from "./data-state.js";
import { inputById, make, makeButton, pairList } from "./elements.js";
import { count, formatNumber, known } from "./format.js";
import { jsonMember, jsonMembers, jsonTokens } from "./json.js";
import { failedPage, keyCell, showPage } from "./pages.js";
import { SEARCH_TIMEOUT_MS, failureOf, pathSegment, request, requestJson, serverTimeout } from "./requests.js";

/** @import { Bytes, Hit, Index, SearchResults } from "./api.js" */
/** @import { Search } from "./data-state.js" */
/** @import { Child } from "./elements.js" */
/** @import { Loader } from "./pages.js" */

const HITS_PER_PAGE = 10;
const FIELDS_SHOWN = 6;
const FACETS_MAX = 4;
const FACET_VALUES_MAX = 8;
/** The characters of a marked text in all, and before its first mark. */
const EXCERPT_LENGTH = 160;
const EXCERPT_LEAD = 40;
/** @type {Record<string, string>} */
const ENTITIES = { "&lt;": "<", "&gt;": ">", "&quot;": '"', "&#39;": "'", "&amp;": "&" };

/** The name of a field or a tag, as a query must have it. @param {string} text */
export const escapeInQuery = (text) => text.replace(/[^\w\u0080-\uffff]/g, "\\$&");

/** @param {Search} search */
export function showSearch(search) {
  shown.search = search;
  // No prefix applies to these results.
  inputById("prefix").value = shown.prefix = "";
  showPage(loaderOf(shown.db, search, 0));
}

/**
 * @param {string} db
 * @param {Search} search
 * @param {number} offset
 * @returns {Loader}
 */
function loaderOf(db, search, offset) {
  return async () => {
    let found;
    try {
      found = await find(db, search, offset);
    } catch (error) {
      // The filters may be the cause, so they must remain removable.
      return { ...failedPage(error), facets: facetLists(search, {}) };
    }
    /** @type {SearchResults} */
    const { total, results, rejected, facets = {} } = JSON.parse(found.text);
    const exact = jsonMembers(jsonMember(jsonTokens(found.text), "results") ?? []);
    const range = results.length > 0 && results.length < total ? `, ${offset + 1} to ${offset + results.length} are shown` : "";
    const lacking = rejected ? `; ${count(rejected, "rejected key")} not searched` : "";
    return {
      heads: search.sort ? ["key", "content"] : ["key", "content", "score"],
      rows: results.map((hit, at) => hitRow(hit, jsonMember(exact[at][1], "document"))),
      facets: facetLists(search, facets),
      summary: `${count(total, "result")} in ${formatText(search.index)}${range}${lacking}${found.note}`,
      back: offset > 0 ? loaderOf(db, search, offset - HITS_PER_PAGE) : undefined,
      next: offset + results.length < total ? loaderOf(db, search, offset + HITS_PER_PAGE) : undefined,
    };
  };
}

/**
 * Returns the text of the response. If the node refuses the facets or the marks, the note says why.
 * @param {string} db
 * @param {Search} search
 * @param {number} offset
 */
async function find(db, { index, q, sort, filters }, offset) {
  /** @type {{ indexes: Index[] }} */
  const { indexes } = await requestJson(`v1/indexes?db=${db}&timeout=${serverTimeout()}`);
  const fields = indexes.find(({ name, aliases }) => name === index || aliases?.includes(index))?.definition.fields ?? {};
  const namesOf = (/** @type {string} */ type) => Object.keys(fields).filter((name) => fields[name].type === type);
  const words = ["", "*"].includes(q.trim()) ? [] : [filters.length > 0 ? `(${q})` : q];
  const plain = { q: [...words, ...filters].join(" "), sort: sort || undefined, limit: HITS_PER_PAGE, offset };
  const extras = { facet: namesOf("tag").slice(0, FACETS_MAX), facet_limit: FACET_VALUES_MAX, highlight: words.length > 0 ? namesOf("text") : [] };
  const url = `v1/indexes/${pathSegment(encoder.encode(index), "index")}/search?db=${db}&timeout=${serverTimeout(SEARCH_TIMEOUT_MS)}`;
  const send = async (/** @type {object} */ body) =>
    (await request(url, { method: "POST", body: JSON.stringify(body), signal: AbortSignal.timeout(SEARCH_TIMEOUT_MS) })).text();
  try {
    const omitted = namesOf("tag").length - FACETS_MAX;
    return { text: await send({ ...plain, ...extras }), note: omitted > 0 ? `; no facets for ${count(omitted, "further tag field")}` : "" };
  } catch (error) {
    const { status, message } = failureOf(error);
    if (status !== 400 && status !== 413) throw error;
    return { text: await send(plain), note: `; without facets and marks: ${message}` };
  }
}

/**
 * A list of buttons for each facet. Each adds its value to the filters, or removes it.
 * @param {Search} search
 * @param {NonNullable<SearchResults["facets"]>} facets
 */
function facetLists(search, facets) {
  const unlisted = new Set(search.filters);
  /**
   * @param {string} filter
   * @param {Child[]} label
   */
  const chip = (filter, ...label) => {
    const isSelected = search.filters.includes(filter);
    const filters = isSelected ? search.filters.filter((other) => other !== filter) : [...search.filters, filter];
    unlisted.delete(filter);
    return makeButton({ "aria-pressed": isSelected }, () => showSearch({ ...search, filters }), ...label, isSelected ? " ✕" : null);
  };
  /**
   * @param {string} name
   * @param {HTMLElement[]} chips
   */
  const list = (name, chips) => (chips.length > 0 ? [make("p", { role: "group", "aria-label": name }, make("span", { class: "muted" }, name), ...chips)] : []);
  const lists = Object.entries(facets).flatMap(([field, values]) =>
    // No query can have an empty tag or bytes.
    list(formatText(field, 40), values.flatMap(({ value, count: matches }) =>
      value ? [chip(`@${escapeInQuery(field)}:{${escapeInQuery(value)}}`, formatText(value, 40), " ", make("span", { class: "muted" }, formatNumber(matches)))] : [])));
  return [...lists, ...list("filters", [...unlisted].map((filter) => chip(filter, formatText(filter, 60))))];
}

/**
 * The fields with a matching word come first.
 * @param {Hit} hit
 * @param {string[] | undefined} tokens Those of the document. A hash has none.
 */
function hitRow(hit, tokens) {
  const marked = Object.entries(hit.highlights ?? {}).filter(([, html]) => html.includes("<mark>"));
  const others = (tokens ? documentPairs(tokens) : hashPairs(hit)).filter(([name]) => !marked.some(([own]) => own === name));
  /** @type {[string, Child][]} */
  const pairs = marked.slice(0, FIELDS_SHOWN).map(([name, html]) => [formatText(name, 40), excerpt(html)]);
  for (const [name, bytes] of others.slice(0, FIELDS_SHOWN - pairs.length)) pairs.push([formatText(name, 40), formatValue(bytes, 80)]);
  const omitted = marked.length + others.length - pairs.length;
  if (omitted > 0) pairs.push([`and ${omitted} more`, ""]);
  return make("tr", null, keyCell(bytesOf(hit, "key")), make("td", null, pairList(pairs)),
    hit.score === undefined ? null : make("td", null, known(hit.score, (score) => String(+score.toPrecision(3)))));
}

/** The part of a marked text that begins shortly before its first mark. The browser never parses this HTML. @param {string} html */
function excerpt(html) {
  const parts = html.split(/<\/?mark>/).map((part) => part.replace(/&#?\w+;/g, (entity) => ENTITIES[entity] ?? entity));
  if (parts[0].length > EXCERPT_LEAD) parts[0] = `… ${parts[0].slice(startOf(parts[0], parts[0].length - EXCERPT_LEAD).length)}`;
  const element = make("span");
  let room = EXCERPT_LENGTH;
  for (const [at, part] of parts.entries()) {
    const text = escapeText(startOf(part, room));
    element.append(at % 2 === 1 ? make("mark", null, text) : text);
    room -= part.length;
    if (room < 0) {
      element.append(" …");
      break;
    }
  }
  return element;
}

/**
 * @param {string[]} tokens
 * @returns {[string, Bytes][]}
 */
function documentPairs(tokens) {
  const bytes = (/** @type {string[]} */ value) => encoder.encode(value[0].startsWith('"') ? JSON.parse(value[0]) : value.join(""));
  return tokens[0] === "{" ? jsonMembers(tokens).map(([name, value]) => [name, bytes(value)]) : [["$", bytes(tokens)]];
}

/** @param {Hit} hit */
function hashPairs({ hash = {}, hash_b64: binary = {} }) {
  /** @type {[string, Bytes][]} */
  const pairs = Object.entries(hash).map(([name, text]) => [name, encoder.encode(text)]);
  for (const [name, text] of Object.entries(binary)) pairs.push([name, bytesOfBase64(text)]);
  return pairs;
}
