// The live changes of a prefix.

import { bytesOf, formatText, formatValue, hasBytes } from "./bytes.js";
import { byId, followInput, inputById, keepAddress, make, selectById, showMessage } from "./elements.js";
import { count, formatCollection, formatNumber, isCollection } from "./format.js";
import { databaseOptions, placeOf, showPrefixes } from "./login.js";
import { POLL_MS, failureOf, request } from "./requests.js";

/** The fields of a server-sent event. @typedef {Record<string, string>} WatchEvent */

const ROWS_MAX = 1000;

/** Stops the watch that runs. @type {AbortController | null} */
let running = null;
/** The database and the prefix whose changes are shown, as JSON. */
let placeOfRows = "";
/** The changes since it began. */
let changes = 0;
let isOpened = false;

const placeInForm = () => ({ db: selectById("watch-database").value, prefix: inputById("watch-prefix").value });

/**
 * An address with a database or a prefix begins to watch them. Without either, the view stays as it was.
 * @param {string} _rest
 * @param {URLSearchParams} query
 */
export function openChanges(_rest, query) {
  if (query.size > 0 || !isOpened) {
    const { db, prefix } = placeOf(query);
    selectById("watch-database").value = db;
    inputById("watch-prefix").value = prefix;
  }
  isOpened = true;
  followForm(query.size > 0);
}

export function listenToChanges() {
  byId("watch-database").append(...databaseOptions());
  byId("watch-database").addEventListener("change", () => followForm(false));
  followInput(inputById("watch-prefix"), followForm);
  byId("watch").addEventListener("click", () => (running ? stop() : followForm(true)));
}

/** The rows, and a watch that runs, always have the database and the prefix of the form. @param {boolean} mustRun */
function followForm(mustRun) {
  const { db, prefix } = placeInForm();
  keepAddress("changes", [["db", db], ["prefix", prefix]]);
  showPrefixes("changes", db);
  const place = JSON.stringify([db, prefix]);
  if (place === placeOfRows && (running || !mustRun)) return;
  placeOfRows = place;
  changes = 0;
  byId("change-rows").replaceChildren();
  addRows([]);
  if (!running && !mustRun) return;
  running?.abort();
  running = new AbortController();
  byId("watch").textContent = "Stop";
  showMessage("watch-result", "connecting …");
  watch(db, prefix, running.signal);
}

function stop() {
  running?.abort();
  running = null;
  byId("watch").textContent = "Watch";
  showMessage("watch-result", "stopped");
}

/**
 * Follows a prefix until the signal aborts. `EventSource` cannot send the token.
 * @param {string} db
 * @param {string} prefix
 * @param {AbortSignal} signal
 */
async function watch(db, prefix, signal) {
  let note = `watching ${prefix ? `the prefix "${formatText(prefix)}"` : "all keys"} in database ${db}, newest first`;
  let from = "";
  while (!signal.aborted) {
    try {
      const response = await request(`v1/watch?${new URLSearchParams({ db, prefix, from })}`, { signal });
      showMessage("watch-result", note);
      for await (const events of eventsOf(response)) {
        if (signal.aborted) return;
        from = events.findLast((event) => event.id)?.id ?? from;
        addRows(events.filter(({ event }) => event && event !== "progress"));
        const progress = events.findLast(({ event }) => event === "progress");
        const down = progress && JSON.parse(progress.data).unavailable_shards;
        if (progress) showMessage("watch-result", down ? `${count(down.length, "shard")} unavailable: changes are delayed` : note);
      }
    } catch (error) {
      const failure = failureOf(error);
      if (signal.aborted) return;
      if (failure.status === 410) [from, note] = ["", `${note.split("; ")[0]}; some changes were missed`];
      const isDenied = failure.status === 403;
      showMessage("watch-result", isDenied ? failure.message : `${failure.message}; retrying`, "bad");
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/**
 * The events that arrive together.
 * @param {Response} response
 * @returns {AsyncGenerator<WatchEvent[]>}
 */
async function* eventsOf({ body }) {
  const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader?.read(); part?.done === false; part = await reader?.read()) {
    const texts = (rest + part.value).split("\n\n");
    rest = texts.pop() ?? "";
    yield texts.map((text) => Object.fromEntries(text.split("\n").map((line) => line.split(/: (.*)/s))));
  }
}

/** @param {WatchEvent[]} events */
function addRows(events) {
  const rows = byId("change-rows");
  changes += events.length;
  rows.prepend(...events.slice(-ROWS_MAX).reverse().map(changeRow));
  while (rows.children.length > ROWS_MAX) rows.lastElementChild?.remove();
  byId("changes").hidden = changes === 0;
  const leftOut = changes > ROWS_MAX ? `; the ${formatNumber(changes - ROWS_MAX)} oldest are left out` : "";
  showMessage("change-count", changes === 0 ? "" : count(changes, "change") + leftOut);
}

/** @param {WatchEvent} change */
function changeRow({ event, data }) {
  const item = JSON.parse(data);
  const textAt = (/** @type {string} */ name, lengthMax = 200) => (hasBytes(item, name) ? formatValue(bytesOf(item, name), lengthMax) : "");
  const value = event === "put" && isCollection(item.type) ? formatCollection(item) : textAt("value", 80);
  return make("tr", null, ...[new Date().toLocaleTimeString(), event, textAt("key"), value].map((cell) => make("td", null, cell)));
}
