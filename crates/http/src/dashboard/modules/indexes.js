// The indexes of the selected database, each with its figures and its search box.

import { encoder, formatText } from "./bytes.js";
import { shown } from "./data-state.js";
import { all, byId, make, makeButton, showMessage, withCode } from "./elements.js";
import { count, formatBytes, formatNumber } from "./format.js";
import { keyLink } from "./pages.js";
import { SEARCH_TIMEOUT_MS, failureOf, pathSegment, request, requestJson, serverTimeout, turns } from "./requests.js";
import { escapeInQuery, showSearch } from "./search.js";
import { state } from "./state.js";

/** @import { Index, IndexStatus } from "./api.js" */

/** @type {Record<string, string>} */
const QUERY_EXAMPLES = { text: "word", tag: "{tag}", numeric: "[0 100]" };
/** So much of an index can be cut off without hiding its text. */
const INDEX_PADDING_PX = 10;

/** The form of one index. It stays while its definition does, because the user may be typing. */
class IndexForm {
  /** @param {Index} index */
  constructor(index) {
    const { name, definition } = index;
    this.index = index;
    this.names = [name, ...(index.aliases ?? []).filter((alias) => typeof alias === "string")];
    /** The status that it shows, as JSON. */
    this.status = "";
    const searchable = Object.entries(definition.fields).filter(([, { type }]) => type in QUERY_EXAMPLES);
    const example = searchable.slice(0, 3).map(([field, { type }]) => `@${escapeInQuery(field)}:${QUERY_EXAMPLES[type]}`).join(" ");
    const input = make("input", { type: "search", placeholder: example, "aria-label": `Query of ${name}`, autocomplete: "off", autocapitalize: "off", spellcheck: "false" });
    const orders = searchable.flatMap(([field]) => [[field, `${field} ↑`], [`-${field}`, `${field} ↓`]]);
    const sort = make("select", { "aria-label": `Order of ${name}` }, ...[["", "best first"], ...orders].map(([value, text]) => make("option", { value }, text)));
    if (shown.search && this.isActive()) [input.value, sort.value] = [shown.search.q, shown.search.sort];
    this.figures = make("span", { class: "index-status muted" });
    this.rejection = make("p", { class: "rejection", role: "status" });
    this.element = make("form", { class: "index", "data-name": name },
      make("p", null, make("b", null, formatText(name)), " ", this.figures),
      make("p", { class: "bar" }, input, sort, make("button", { type: "submit" }, "Search")),
      make("p", { class: "schema muted" }, this.describe()),
      this.rejection);
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      const earlier = this.isActive() ? shown.search : null;
      showSearch({ index: name, q: input.value, sort: sort.value, filters: earlier?.filters ?? [] });
      // The status shows neither new fields nor aliases.
      loadIndexes();
    };
    this.element.addEventListener("submit", submit);
    sort.addEventListener("change", submit);
  }

  isActive() {
    return shown.search !== null && this.names.includes(shown.search.index);
  }

  describe() {
    const { type, prefixes, language, fields } = this.index.definition;
    const quoted = (/** @type {string[]} */ texts) => texts.filter(Boolean).map((text) => `"${formatText(text)}"`).join(", ");
    const parts = [
      `${type === "json" ? "documents" : "hashes"}${prefixes.includes("") ? "" : ` with the prefix ${quoted(prefixes)}`}`,
      this.names.length > 1 && `also named ${quoted(this.names.slice(1))}`,
      language,
      Object.entries(fields).map(([field, { type: kind }]) => `${formatText(field)} (${kind})`).join(", "),
    ];
    return parts.filter(Boolean).join(" · ");
  }

  /** @param {IndexStatus | undefined} status */
  showStatus(status) {
    const json = JSON.stringify(status ?? null);
    if (this.status === json) return;
    this.status = json;
    const hadFocus = this.figures.contains(document.activeElement);
    this.figures.replaceChildren(...(status ? this.partsOf(status) : []));
    if (hadFocus) this.figures.querySelector("button")?.focus({ preventScroll: true });
    if (status?.rejected === 0) this.rejection.replaceChildren();
  }

  /** @param {IndexStatus} status */
  partsOf({ documents, bytes, lag, rejected, backfill_percent: percent, counted }) {
    const words = `${formatNumber(rejected)} rejected`;
    return [
      `${count(documents, "document")} · ${formatBytes(bytes)} · lag ${formatNumber(lag)} · `,
      rejected > 0 ? makeButton({ class: "link warn", title: "Show a rejected document and the cause" }, () => this.showRejection(), words) : words,
      counted ? "" : " · some shards are not counted",
      counted && percent < 100 ? make("label", { class: "warn" }, ` · backfill ${percent}% `, make("progress", { value: percent, max: 100 })) : "",
    ];
  }

  /** Shows one document that the index has rejected, and the cause. */
  async showRejection() {
    const line = this.rejection;
    line.textContent = "loading …";
    try {
      const url = `v1/indexes/${pathSegment(encoder.encode(this.index.name), "index")}?db=${shown.db}&timeout=${serverTimeout(SEARCH_TIMEOUT_MS)}`;
      const { rejected, rejected_example: example } = await (await request(url, { signal: AbortSignal.timeout(SEARCH_TIMEOUT_MS) })).json();
      if (!example) line.textContent = "The index names no rejected document.";
      else line.replaceChildren(rejected > 1 ? `One of ${formatNumber(rejected)} rejected: ` : "Rejected: ", rejectedKey(example.key), " – ", ...withCode(example.cause));
    } catch (error) {
      line.textContent = `The rejected documents are unavailable: ${failureOf(error).message}`;
    }
    line.scrollIntoView({ block: "nearest" });
  }
}

/** The node escapes a key that is not UTF-8. Such a name would open another key, so it is not a link. @param {string} name */
const rejectedKey = (name) => (name.includes("\\x") ? name : keyLink(encoder.encode(name)));

/** @type {IndexForm[]} */
let forms = [];
const turn = turns();
/** The indexes that the status of the cluster named at the last request for their definitions. */
let requestedFor = "";

const statuses = () => (state.cluster?.indexes ?? []).filter(({ db }) => String(db) === shown.db);

const namesInStatus = () => JSON.stringify([state.cluster?.authoritative, statuses().map(({ name }) => name)]);

export async function loadIndexes() {
  const isLast = turn();
  requestedFor = namesInStatus();
  try {
    /** @type {{ indexes: Index[] }} */
    const { indexes } = await requestJson(`v1/indexes?db=${shown.db}&timeout=${serverTimeout()}`);
    if (!isLast()) return;
    showMessage("index-result", indexes.length === 0 ? "This database has no index that you may search. FT.CREATE or PUT /v1/indexes/NAME creates one." : "");
    showIndexes(indexes);
    showIndexStatus();
    markActiveIndex();
  } catch (error) {
    if (isLast()) showMessage("index-result", `The indexes are unavailable: ${failureOf(error).message}`, "warn");
  }
}

/** @param {Index[]} indexes */
export function showIndexes(indexes) {
  const old = new Map(forms.map((form) => [JSON.stringify(form.index), form]));
  forms = indexes.map((index) => old.get(JSON.stringify(index)) ?? new IndexForm(index));
  // A form that is inserted again would lose the focus.
  const elements = new Set(forms.map((form) => /** @type {HTMLElement} */ (form.element)));
  const list = byId("indexes");
  for (const element of all(".index", list)) if (!elements.has(element)) element.remove();
  forms.forEach(({ element }, at) => list.children[at] !== element && list.insertBefore(element, list.children[at] ?? null));
}

export function showIndexStatus() {
  if (byId("data-view").hidden || shown.db === "") return;
  if (requestedFor !== namesInStatus()) loadIndexes();
  for (const form of forms) form.showStatus(statuses().find(({ name }) => name === form.index.name));
  showMoreIndexes();
}

/** Marks the index of the search, and scrolls it into view unless the user is in the form of an index. */
export function markActiveIndex() {
  const list = byId("indexes");
  for (const form of forms) form.element.ariaCurrent = String(form.isActive());
  const active = forms.find((form) => form.isActive());
  if (active && !list.contains(document.activeElement)) {
    const [inner, outer] = [active.element.getBoundingClientRect(), list.getBoundingClientRect()];
    if (inner.top < outer.top || inner.bottom > outer.bottom) list.scrollTop += inner.top - outer.top;
  }
  showMoreIndexes();
}

/** Counts the indexes that are not fully in view, because many browsers hide scroll bars. */
function showMoreIndexes() {
  const outer = byId("indexes").getBoundingClientRect();
  const boxes = forms.map((form) => form.element.getBoundingClientRect());
  const above = boxes.filter(({ top }) => top < outer.top - INDEX_PADDING_PX).length;
  const below = boxes.filter(({ bottom }) => bottom > outer.bottom + INDEX_PADDING_PX).length;
  const places = [above > 0 && `↑ ${above} more above`, below > 0 && `↓ ${below} more below`].filter(Boolean);
  byId("more-indexes").hidden = boxes.length < 2 || places.length === 0;
  showMessage("more-indexes", [`${boxes.length} indexes`, ...places].join(" · "), "");
}

export function listenToIndexes() {
  byId("indexes").addEventListener("scroll", showMoreIndexes);
  new ResizeObserver(showMoreIndexes).observe(byId("indexes"));
}
