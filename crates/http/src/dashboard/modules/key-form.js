// The form of one key: what it has read, and how it shows that. `key-writes.js` has Put and Delete.

import { BytesField } from "./bytes-field.js";
import { formatValue, textOf } from "./bytes.js";
import { keepDataAddress, shown } from "./data-state.js";
import { buttonById, byId, formById, inputById, selectById, showMessage, textAreaById } from "./elements.js";
import { formatBytes, formatCollection, formatTtl, isCollection } from "./format.js";
import { indentJson, jsonTokens } from "./json.js";
import { Failure, failureOf, pathSegment, request, serverTimeout, versionOf } from "./requests.js";
import { nodeTime } from "./state.js";
import { COLLECTION_FORMS, documentForm, isGroup, startForm } from "./values.js";

/** @import { Bytes, Collection } from "./api.js" */
/** What was last read or written, and whether the editor has the whole value. @typedef {{ path: string, version: string, content: string, isWhole: boolean }} Seen */
/** @typedef {{ seen: Seen | null, isWriting: boolean }} KeyForm */

export const VALUE_BYTES_SHOWN_MAX = 1 << 20;
const ITEMS_SHOWN = 100;
const LOADING = "loading …";

export const showKeyResult = (/** @type {string} */ text, className = "") => showMessage("key-result", text, className);

export const fields = {
  key: new BytesField(inputById("key"), selectById("key-form-of"), showKeyResult),
  value: new BytesField(textAreaById("value"), selectById("value-form-of"), showKeyResult),
};

/**
 * Another database, another name or a Get replaces this object. An action keeps the one with which
 * it began, and changes the page only while that is the current one.
 * @type {KeyForm}
 */
export let keyForm = { seen: null, isWriting: false };
/** When the key in the form expires. @type {number | null} */
let shownExpiry = null;

/** The path of a key, with the selected database. @param {Bytes} key */
export function keyPath(key) {
  if (key.length === 0) throw new Failure("Enter a key.");
  return `v1/kv/${pathSegment(key, "key")}?db=${shown.db}`;
}

/** The Unix time in ms at which the key of a response expires, or null. @param {Response} response */
export const expiryOf = (response) => Number(response.headers.get("flotilla-expires-at-ms")) || null;

export function showTtl(expiry = shownExpiry) {
  shownExpiry = expiry;
  byId("key-ttl").hidden = expiry === null;
  if (expiry === null) return;
  const time = new Date(expiry).toLocaleString();
  showMessage("key-ttl", expiry > nodeTime() ? `TTL ${formatTtl(expiry)}, until ${time}` : `TTL ended at ${time}`);
}

/** @param {Bytes} key */
export function openKey(key) {
  // The value of the previous key must not stay under this name if the request fails.
  clearKey();
  fields.key.bytes = key;
  runOnKey(getKey);
}

export function clearKey() {
  fields.key.bytes = fields.value.bytes = new Uint8Array();
  byId("key-form").classList.remove("opened");
  closeKey();
}

/** The form no longer knows its key. Its fields stay. */
export function closeKey() {
  keyForm = { seen: null, isWriting: false };
  shown.key = null;
  showKeyResult("");
  showTtl(null);
  showEditor();
}

/** Reads a key. If its shard has no quorum, reads this node's replica, and the note says so. @param {string} url */
async function readKey(url) {
  try {
    return { response: await request(`${url}&timeout=${serverTimeout()}`), note: "" };
  } catch (error) {
    const { status } = failureOf(error);
    if (status !== 503 && status !== 504) throw error;
    const response = await request(`${url}&timeout=1s&consistency=stale`).catch(() => Promise.reject(error));
    return { response, note: "; read without a leader, so it may be out of date" };
  }
}

/** @param {KeyForm} form */
async function getKey(form) {
  const key = fields.key.bytes;
  const path = keyPath(key);
  shown.key = key;
  showTtl(null);
  keepDataAddress();
  // In a narrow window, it then comes before the list.
  byId("key-form").classList.add("opened");
  byId("key-form").scrollIntoView({ block: "nearest" });
  try {
    const { response, note } = await readKey(`${path}&limit=${ITEMS_SHOWN}`);
    const body = new Uint8Array(await response.arrayBuffer());
    const type = response.headers.get("flotilla-type");
    const collection = isCollection(type) ? await withGroups(parseCollection(body), path) : null;
    if (form !== keyForm) return;
    showEditor();
    const summary = collection ? showCollection(collection) : showValue(body, type === "json");
    const isWhole = !collection && body.length <= VALUE_BYTES_SHOWN_MAX;
    form.seen = { path, version: versionOf(response), content: formatContent(type, body), isWhole };
    showTtl(expiryOf(response));
    showKeyResult(`${formatValue(key)}: version ${versionOf(response)}, ${summary}${note}`, note ? "warn" : "good");
  } catch (error) {
    if (form === keyForm) showEditor();
    throw error;
  }
}

/**
 * @param {Bytes} body
 * @returns {Collection}
 */
function parseCollection(body) {
  const collection = JSON.parse(textOf(body) ?? "");
  return { ...collection, items: collection.items.slice(0, ITEMS_SHOWN) };
}

/**
 * The groups of a stream follow all its entries, so the first page of a long one lacks them.
 * @param {Collection} collection
 * @param {string} path
 */
async function withGroups(collection, path) {
  if (collection.type !== "stream" || (collection.cursor === null && collection.items.length < ITEMS_SHOWN)) return collection;
  const { response } = await readKey(`${path}&groups=true`);
  /** @type {Collection} */
  const { items } = await response.json();
  return { ...collection, items: [...collection.items.filter((item) => item.fields), ...items.filter(isGroup)] };
}

/**
 * Such as "a hash of 2 items", from the type and the body of a response.
 * @param {string | null} type
 * @param {Bytes} body
 */
export const formatContent = (type, body) => (isCollection(type) ? `a ${formatCollection(parseCollection(body))}` : `a ${formatSize(type, body.length)}`);

/**
 * @param {string | null} type
 * @param {number} bytes
 */
export const formatSize = (type, bytes) => `${type === "json" ? "document" : "string"} of ${formatBytes(bytes)}`;

/**
 * Shows a string or a document, and returns its description.
 * @param {Bytes} value
 * @param {boolean} isDocument
 */
function showValue(value, isDocument) {
  const size = formatSize(isDocument ? "json" : null, value.length);
  const text = textOf(value);
  if (value.length > VALUE_BYTES_SHOWN_MAX) {
    fields.value.bytes = new Uint8Array();
    showForm("start", startForm(value, isDocument));
    return `${size}, too long to edit`;
  }
  if (isDocument) {
    const tokens = jsonTokens(text ?? "");
    textAreaById("value").value = indentJson(tokens).join("");
    fields.value.format = "json";
    showForm("json", documentForm(tokens));
  } else {
    fields.value.bytes = value;
  }
  return text === null ? `${size}, not UTF-8` : size;
}

/** Shows the first items of a collection, and returns its description. @param {Collection} collection */
function showCollection(collection) {
  const { type, items, length } = collection;
  const count = items.filter((item) => type !== "stream" || item.fields).length;
  fields.value.bytes = new Uint8Array();
  showForm(type, COLLECTION_FORMS[type](items));
  return formatCollection(collection) + (count < length ? `, the first ${count} are shown` : "");
}

/**
 * Replaces the editor, which Put would otherwise write.
 * @param {string} type
 * @param {HTMLElement[]} elements
 */
function showForm(type, elements) {
  byId("shown").replaceChildren(...elements);
  byId("shown").hidden = false;
  byId("editor").hidden = true;
  byId("edit").hidden = type !== "json";
  buttonById("put").disabled = true;
}

function showEditor() {
  byId("shown").hidden = true;
  byId("editor").hidden = false;
  byId("edit").hidden = true;
  buttonById("put").disabled = false;
}

/**
 * Shows the failure of the action. If another key has been opened meanwhile, it returns that failure.
 * @param {(form: KeyForm) => Promise<void>} action
 */
export async function runOnKey(action) {
  const form = keyForm;
  if (!formById("key-form").reportValidity()) return null;
  showKeyResult(LOADING, "muted");
  const failure = await action(form).then(() => null, failureOf);
  if (form !== keyForm) return failure;
  if (failure) showKeyResult(failure.message, "bad");
  if (byId("key-result").textContent === LOADING) showKeyResult("");
  return null;
}

export function listenToKeyForm() {
  byId("key-form").addEventListener("submit", (event) => {
    event.preventDefault();
    keyForm = { seen: null, isWriting: false };
    runOnKey(getKey);
  });
  byId("edit").addEventListener("click", () => {
    showEditor();
    byId("value").focus();
  });
  byId("key").addEventListener("input", closeKey);
}
