// Put and Delete. Each applies only to the version that the form has read, or that the user has confirmed.

import { base64Of, formatText, formatValue, textOf } from "./bytes.js";
import { shown } from "./data-state.js";
import { byId, dialogById, inputById } from "./elements.js";
import { isCollection } from "./format.js";
import { VALUE_BYTES_SHOWN_MAX, closeKey, expiryOf, fields, formatContent, formatSize, keyForm, keyPath, runOnKey, showKeyResult, showTtl } from "./key-form.js";
import { reloadPage } from "./pages.js";
import { Failure, failureOf, request, serverTimeout, versionOf } from "./requests.js";

/** @import { Bytes } from "./api.js" */
/** @import { KeyForm } from "./key-form.js" */
/** @typedef {{ key: Bytes, path: string, db: string, body: Bytes, isDocument: boolean }} Write */

/**
 * The condition that the key still has this version, or does not exist.
 * @param {string | null} version
 * @returns {Record<string, string>}
 */
const unchanged = (version) => (version === null ? { "If-None-Match": "*" } : { "If-Match": `"${version}"` });

/**
 * What a key has now. The version is null if it does not exist, and undefined if the user may not read it.
 * @param {string} path
 * @returns {Promise<{ version: string | null | undefined, content?: string, expiry: number | null }>}
 */
async function inspectKey(path) {
  try {
    const response = await request(`${path}&limit=1&timeout=${serverTimeout()}`);
    const type = response.headers.get("flotilla-type");
    const length = Number(response.headers.get("content-length"));
    // Only the size of a string is needed, and it can be large.
    const isSkipped = !isCollection(type) && length > VALUE_BYTES_SHOWN_MAX;
    if (isSkipped) await response.body?.cancel();
    const content = isSkipped ? `a ${formatSize(type, length)}` : formatContent(type, new Uint8Array(await response.arrayBuffer()));
    return { version: versionOf(response), content, expiry: expiryOf(response) };
  } catch (error) {
    const { status } = failureOf(error);
    if (status === 404) return { version: null, expiry: null };
    if (status === 403) return { version: undefined, content: "a value that you may not read", expiry: null };
    throw error;
  }
}

/** The key in the form, and what the form has seen of it. An action reads the page only here, before its first request. @param {KeyForm} form */
function targetOf(form) {
  const key = fields.key.bytes;
  const path = keyPath(key);
  // The format of the key can change without an input.
  return { key, path, db: shown.db, name: `${formatValue(key)} in database ${shown.db}`, seen: form.seen?.path === path ? form.seen : null };
}

/**
 * Writes a value if the key has this version.
 * @param {Write} write
 * @param {string | null} version
 * @param {number | null} expiry
 * @returns {Promise<{ status: number, version: string, expired?: boolean }>}
 */
async function writeValue({ key, path, db, body, isDocument }, version, expiry) {
  if (expiry === null) {
    const response = await request(isDocument ? `${path}&type=json` : path, { method: "PUT", body, headers: unchanged(version) });
    return { status: response.status, version: versionOf(response) };
  }
  // Only a batch takes the time of the expiry. A TTL would move it with each write.
  const value = isDocument ? { type: "json", value: textOf(body) } : { value_b64: base64Of(body) };
  const put = { key_b64: base64Of(key), ...value, if_version: Number(version), expires_at_ms: expiry };
  const response = await request(`v1/batch?db=${db}`, { method: "POST", body: JSON.stringify({ ops: [{ put }] }) }).catch((failure) => {
    throw new Failure(failure.message.replace("ops[0]: ", ""), failure.status);
  });
  const [result] = (await response.json()).results;
  const current = String(result.version || "");
  if (result.status >= 400) throw new Failure(result.detail, result.status, current);
  return { ...result, version: current };
}

/** Writes the value, and keeps the expiry of the key. The user must confirm unless the form has the whole value that it replaces. @param {KeyForm} form */
async function putKey(form) {
  const { key, path, db, name, seen } = targetOf(form);
  const isDocument = fields.value.format === "json";
  const write = { key, path, db, body: fields.value.bytes, isDocument };
  let agreed = seen?.isWhole ? seen.version : null;
  // A user who may not read learns the version only from a refusal.
  let lastKnown = agreed;
  for (;;) {
    const { version = lastKnown, content, expiry } = await inspectKey(path);
    if (version !== agreed) {
      const change = version === null ? "it has expired or was deleted" : `it is now ${content}, with version ${version}`;
      const question = agreed === null ? `${name} exists already: it is ${content}, with version ${version}.` : `${name} has changed: ${change}.`;
      const action = version === null ? "Write your value anyway?" : "Destroy that, and write your value?";
      if (form !== keyForm || !(await confirmed(`${question} ${action}`, "Overwrite"))) {
        throw new Failure(`${question} Your value was not written. Copy it if you need it, then press Get to see the current one.`);
      }
      agreed = version;
    }
    try {
      const result = await writeValue(write, agreed, expiry);
      form.seen = result.version ? { path, version: result.version, content: formatContent(isDocument ? "json" : null, write.body), isWhole: true } : null;
      if (form === keyForm) shown.key = key;
      reloadPage();
      if (form !== keyForm) return;
      const action = `${result.status === 201 ? "created as" : "replaced with"} a ${isDocument ? "document" : "string"}`;
      const outcome = `${action}, version ${result.version}, ${expiry === null ? "no TTL" : "TTL kept"}`;
      showKeyResult(`${formatValue(key)}: ${result.expired ? "it has expired" : outcome}`, result.expired ? "warn" : "good");
      showTtl(expiry);
      return;
    } catch (error) {
      const failure = failureOf(error);
      if (failure.status !== 412) throw failure;
      lastKnown = failure.version || null;
    }
  }
}

/** Deletes the version that the question names. A user who may not read the key knows none. @param {KeyForm} form */
async function deleteKey(form) {
  const { key, path, name, seen } = targetOf(form);
  let { version, content } = seen ?? (await inspectKey(path));
  let question = `Delete ${name}? It is ${content}.`;
  let deleted = false;
  while (version !== null) {
    if (form !== keyForm || !(await confirmed(question, "Delete"))) return;
    try {
      ({ deleted } = await (await request(path, { method: "DELETE", headers: version ? unchanged(version) : {} })).json());
      break;
    } catch (error) {
      if (failureOf(error).status !== 412) throw error;
    }
    ({ version, content } = await inspectKey(path));
    question = `${name} has changed: it is now ${content}. Delete it anyway?`;
  }
  if (form === keyForm) {
    closeKey();
    showKeyResult(`${formatValue(key)}: ${deleted ? "deleted" : "it did not exist"}`, "good");
  }
  reloadPage();
}

/**
 * @param {string} question
 * @param {string} yes The label of the button.
 * @returns {Promise<boolean>}
 */
function confirmed(question, yes) {
  const dialog = dialogById("confirm");
  byId("confirm-text").textContent = question;
  byId("confirm-yes").textContent = yes;
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true }));
}

/**
 * Runs one write of a form at a time, because a second one would conflict with the first.
 * @param {(form: KeyForm) => Promise<void>} action
 * @param {string} verb
 */
async function writeOnKey(action, verb) {
  const form = keyForm;
  if (form.isWriting) return;
  form.isWriting = true;
  const key = formatText(inputById("key").value);
  byId("earlier-write").hidden = true;
  const lateFailure = await runOnKey(action);
  form.isWriting = false;
  if (!lateFailure) return;
  byId("earlier-write").textContent = `The earlier ${verb} of ${key} has failed: ${lateFailure.message}`;
  byId("earlier-write").hidden = false;
}

export function listenToWrites() {
  byId("put").addEventListener("click", () => writeOnKey(putKey, "Put"));
  byId("delete").addEventListener("click", () => writeOnKey(deleteKey, "Delete"));
  byId("confirm-yes").addEventListener("click", () => dialogById("confirm").close("yes"));
  byId("confirm-no").addEventListener("click", () => dialogById("confirm").close());
}
