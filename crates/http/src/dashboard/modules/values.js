// How a collection, a document or a large string is shown.

import { bytesOf, formatValue, hasBytes, hexOf, plainTextOf } from "./bytes.js";
import { make, makeButton, makeTable, pairList } from "./elements.js";
import { formatBytes, formatTtl, known } from "./format.js";
import { indentJson, jsonTokens } from "./json.js";

/** @import { Bytes, Item } from "./api.js" */

const ITEM_LENGTH_SHOWN = 1000;
const TOKENS_SHOWN = 20_000;
/** Of a value that is too long for the editor. */
const START_BYTES = 16 << 10;

/**
 * The text of a member of an item. A long one gets a button that shows the rest.
 * @param {object} item
 * @param {string} name
 */
function itemText(item, name) {
  const bytes = bytesOf(item, name);
  const start = formatValue(bytes, ITEM_LENGTH_SHOWN);
  if ((plainTextOf(bytes) ?? bytes).length <= ITEM_LENGTH_SHOWN) return start;
  const element = make("span", null, start, " ");
  element.append(makeButton({ class: "link" }, () => element.replaceChildren(formatValue(bytes, Infinity)), `Show all ${formatBytes(bytes.length)}`));
  return element;
}

/** @type {Record<string, (items: Item[]) => HTMLElement[]>} */
export const COLLECTION_FORMS = {
  hash: hashForm,
  list: (items) => [makeTable("rows numbered", ["index", "value"], items.map((item, at) => [String(at), itemText(item, "value")]))],
  set: (items) => [make("ul", { class: "members" }, ...items.map((item) => make("li", null, itemText(item, "member"))))],
  zset: (items) => [makeTable("rows", ["member", "score"], items.map((item) => [itemText(item, "member"), String(item.score)]))],
  stream: streamForm,
};

/** @param {Item[]} items */
function hashForm(items) {
  const width = items.some((item) => item.expires_at_ms) ? 3 : 2;
  const rows = items.map((item) => [itemText(item, "field"), itemText(item, "value"), known(item.expires_at_ms, formatTtl)].slice(0, width));
  return [makeTable("rows", ["field", "value", "TTL"].slice(0, width), rows)];
}

/** Whether an item of a stream is a group, and not an entry, a consumer or a pending entry. @param {Item} item */
export const isGroup = (item) => item.last_id !== undefined && hasBytes(item, "group");

/** The groups come first, because they are few. @param {Item[]} items */
function streamForm(items) {
  const entries = items.flatMap(({ id = "", fields }) =>
    fields ? [[id, pairList(fields.map((pair) => [formatValue(bytesOf(pair, "field")), itemText(pair, "value")]))]] : []);
  const groups = items.filter(isGroup).map((group) => [itemText(group, "group"), group.last_id ?? ""]);
  return [...(groups.length > 0 ? [makeTable("rows", ["group", "last delivered id"], groups)] : []), makeTable("rows", ["id", "fields"], entries)];
}

/** @param {string[]} tokens */
export function documentForm(tokens) {
  const parts = indentJson(tokens.slice(0, TOKENS_SHOWN));
  const text = make("pre");
  parts.forEach((part, at) => text.append(parts[at + 1] === ": " ? make("b", null, part) : part));
  return tokens.length > TOKENS_SHOWN ? [text, make("p", { class: "muted" }, "Press Edit to see the rest.")] : [text];
}

/**
 * The beginning of a value that is too long for the editor.
 * @param {Bytes} value
 * @param {boolean} isDocument
 */
export function startForm(value, isDocument) {
  const start = value.slice(0, START_BYTES);
  // The cut may be within a character of up to four bytes.
  const text = [0, 1, 2, 3].map((less) => plainTextOf(start.slice(0, START_BYTES - less))).find((own) => own !== null);
  const content = isDocument && text ? documentForm(jsonTokens(text)) : [make("pre", null, text ?? hexOf(start))];
  return [make("p", { class: "muted" }, `The first ${formatBytes(START_BYTES)}. `, make("code", null, "flotilla get"), " prints all of it."), ...content];
}
