"use strict";
// The dashboard of one node. It requests everything from this node, which asks the others.
// Responses are inserted as text (`append`, `textContent`), never as HTML, because keys can contain anything.
// The shared parts come first. The views follow: overview, data, changes, shards and nodes.

const POLL_MS = 1000;
const BACKOFF_MS_MAX = 15_000;
const TIMEOUT_MS = 5000;
const SEARCH_TIMEOUT_MS = 30_000;
const SLOTS = 16_384;
const COLORS = 8;
const CHART_MS = 300_000;
const CHART_GAP_MS = 10_000;
const ITEMS_PER_PAGE = 20;
const VALUE_BYTES_SHOWN_MAX = 1 << 20;
const COLLECTION_ITEMS_SHOWN = 100;
const HITS_PER_PAGE = 10;
const HIT_FIELDS_SHOWN = 6;
const DOCUMENT_TOKENS_SHOWN = 20_000;
const DATABASES = 16;
const TOKEN = "token";

/** The latest responses. */
const state = {
  cluster: null,
  here: null, // name of the node that serves this page
  answeredAt: null,
  clockOffsetMs: 0, // how far the node's clock is ahead of the browser's
  failures: 0,
  fullDatabases: [], // the numbers of those at their quota
  databaseKeys: null, // the sum of the keys of all databases, from the metrics
  calls: null, // the counters of the executor, with their time
  shard: 0, // id of the selected shard
  node: null, // name of the selected node; null selects `here`
  disk: null, // the free and total bytes of this node's disk
  traffic: new Map(), // the figures of the last five minutes by node name, with their time
  clusterTraffic: [], // the same for all nodes together
};

const nodeTime = () => Date.now() + state.clockOffsetMs;

// ---------------------------------------------------------------- elements

const byId = (id) => document.getElementById(id);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) element.setAttribute(name, value);
  element.append(...children.filter((child) => child !== null));
  return element;
}

const make = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);

const makeSvg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

const drawn = new Map();

/** Replaces the content of an element with `build(data)` if the data has changed. Keeps the focus. */
function draw(id, data, build) {
  const text = JSON.stringify(data);
  if (drawn.get(id) === text) return;
  drawn.set(id, text);
  const element = byId(id);
  const focused = element.contains(document.activeElement) ? document.activeElement.dataset.name : undefined;
  element.replaceChildren(...build(data));
  if (focused !== undefined) element.querySelector(`[data-name="${CSS.escape(focused)}"]`)?.focus();
}

/** A table from the texts of its heads and the cells of its rows. */
const makeTable = (className, heads, rows) =>
  make("table", { class: className },
    make("thead", null, make("tr", null, ...heads.map((head) => make("th", { scope: "col" }, head)))),
    make("tbody", null, ...rows.map((cells) => make("tr", null, ...cells.map((cell) => make("td", null, cell))))));

/** The content of a `dl`, from pairs of a name and a value. */
const terms = (pairs) => pairs.flatMap(([name, value]) => [make("dt", null, name), make("dd", null, value)]);

function showMessage(id, text, className = "muted") {
  byId(id).className = className;
  byId(id).textContent = text;
}

// ---------------------------------------------------------------- formatting

function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  while (bytes >= 1024 && units.length > 1) {
    bytes /= 1024;
    units.shift();
  }
  return `${bytes >= 100 || Number.isInteger(bytes) ? Math.round(bytes) : bytes.toFixed(1)} ${units[0]}`;
}

function formatTime(ms) {
  const seconds = Math.round(ms / 1000);
  if (seconds < 120) return `${seconds} s`;
  if (seconds >= 2 * 86_400) return `${Math.floor(seconds / 86_400)} days`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

function formatLatency(micros) {
  if (micros === null) return "–";
  if (micros < 1000) return `${micros} µs`;
  return micros < 1_000_000 ? `${+(micros / 1000).toPrecision(2)} ms` : `${+(micros / 1_000_000).toPrecision(2)} s`;
}

const formatRate = (rate) => (rate < 10 && rate > 0 ? rate.toFixed(1) : Math.round(rate).toLocaleString("en"));

const formatNumber = (number) => number.toLocaleString("en");

const count = (number, word) => `${formatNumber(number)} ${word}${number === 1 ? "" : "s"}`;

const known = (value, format) => (value === undefined || value === null ? "–" : format(value));

const sum = (values) => values.reduce((total, value) => total + value, 0);

/** The color depends on the position in the list of nodes. The name is always shown beside it. */
const colorOf = (name) => `color-${state.cluster.nodes.findIndex((node) => node.name === name) % COLORS}`;

const shardName = (id) => (id === null ? "control group" : `s${id}`);

const isKnownHere = (node) => state.cluster.authoritative || node.name === state.cluster.seen_by;

// ---------------------------------------------------------------- requests

/** A failed request. If a condition failed, `version` is the current version of the key. */
class Failure extends Error {
  constructor(message, status, version) {
    super(message);
    this.status = status;
    this.version = version;
  }
}

function credentials() {
  const token = sessionStorage.getItem(TOKEN);
  return token ? { authorization: `Bearer ${token}` } : {};
}

function askForToken(reason) {
  byId("login-error").textContent = sessionStorage.getItem(TOKEN) ? reason : "";
  const login = byId("login");
  if (!login.open) login.showModal();
}

async function request(url, options = {}) {
  const headers = { ...options.headers, ...credentials() };
  const limits = { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) };
  const response = await fetch(url, { ...limits, ...options, headers }).catch(() => {
    throw new Failure("the node does not answer");
  });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  if (response.status === 401) askForToken(problem.detail);
  throw new Failure(problem.detail ?? `status ${response.status}`, response.status, versionOf(response));
}

const requestJson = async (url) => (await request(url)).json();

/** Reads a key. If its shard has no quorum, reads this node's replica, and returns a `note` that says so. */
async function readKey(url) {
  try {
    return { response: await request(`${url}&timeout=${serverTimeout()}`), note: "" };
  } catch (failure) {
    if (failure.status !== 503 && failure.status !== 504) throw failure;
    const response = await request(`${url}&timeout=1s&consistency=stale`).catch(() => Promise.reject(failure));
    return { response, note: "; read without a leader, so it may be out of date" };
  }
}

/** Shorter than the browser's timeout, so that the node can report the cause. */
const serverTimeout = (browserMs = TIMEOUT_MS) => `${state.cluster?.authoritative === false ? 1 : browserMs / 1000 - 1}s`;

/** Returns a function that starts a turn. A turn returns whether it is still the last, so that late responses can be dropped. */
function turns() {
  let last = 0;
  return () => {
    const own = ++last;
    return () => own === last;
  };
}

/** Updates the state of the cluster. Returns the time until the next update. */
async function pollCluster() {
  try {
    if (state.here === null) await loadOwnTraffic();
    state.cluster = await requestJson("v1/cluster");
    state.answeredAt = new Date();
    state.failures = 0;
    addTraffic(state.cluster.nodes);
    showCluster();
    await loadMetrics();
  } catch (failure) {
    state.failures += 1;
    if (failure.status !== 401) showFailure(failure);
  }
  // Doubles the time with each failed request.
  return Math.min(POLL_MS * 2 ** state.failures, BACKOFF_MS_MAX);
}

/** This node also knows its traffic of the time before the page was opened. */
async function loadOwnTraffic() {
  const { node, samples } = await requestJson("v1/stats");
  state.traffic.set(node, samples);
  if (samples.length > 0) state.clockOffsetMs = samples.at(-1).at_ms - Date.now();
  state.here = node;
}

async function loadMetrics() {
  const text = await (await request("metrics")).text();
  showMemory(text);
  showCalls(text);
  showDatabases(text);
  const disk = (name) => Number(text.match(new RegExp(`^flotilla_disk_${name}_bytes (\\d+)$`, "m"))?.[1]);
  state.disk = disk("total") > 0 ? { free: disk("free"), total: disk("total") } : null;
}

/** Calls `poll` again after the time that it returns. Pauses while the page is hidden. */
async function repeat(poll) {
  for (;;) {
    const pause = await poll();
    await new Promise((resolve) => setTimeout(resolve, pause));
    while (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
  }
}

// ---------------------------------------------------------------- health

function showCluster() {
  const { cluster } = state;
  byId("connection").hidden = true;
  byId("other-nodes").replaceChildren();
  drawn.delete("other-nodes");
  document.body.classList.remove("stale");
  byId("summary").textContent =
    `cluster ${cluster.cluster_id.slice(0, 8)} · view of ${cluster.seen_by} · control group ${cluster.control.leader ? `led by ${cluster.control.leader}` : "without a leader"}`;
  if (cluster.compact) byId("summary").textContent += " · compact";
  if (cluster.prefer_leaders?.length) byId("summary").textContent += ` · leaders prefer ${cluster.prefer_leaders.join(", then ")}`;
  showOwnView();
  showHealth(cluster.health);
  showOverview();
  showTtl();
  showIndexStatus();
  showShards();
  draw("moves", [cluster.moves, cluster.migrations, cluster.rebalancing], drawMoves);
  showNode();
}

function showOwnView() {
  const { cluster } = state;
  const note = byId("own-view");
  note.hidden = cluster.authoritative;
  if (!cluster.authoritative) {
    note.textContent =
      `${cluster.seen_by} cannot reach the leader of the control group. This is its local view. ` +
      "Other nodes' sizes, scrubs and moves are unknown.";
  }
}

const HEALTH_LEVELS = {
  ok: { look: "good", mark: "✓", name: "OK" },
  degraded: { look: "warn", mark: "!", name: "Degraded" },
  down: { look: "bad", mark: "✕", name: "Down" },
};

/** The parts of a message, with the commands between backticks as code. */
const withCode = (text) => text.split("`").flatMap((part, at) => (at % 2 === 1 ? make("code", null, ...withFlags(part)) : withFlags(part)));

/** Each flag gets an element, because browsers would break a line after its dashes. */
const withFlags = (text) => text.split(/(--[\w-]+)/).map((part, at) => (at % 2 === 1 ? make("span", { class: "flag" }, part) : part));

function showHealth({ level, summary, problems: faults }) {
  const describeFull = (db) => `database ${db} has reached its quota, and refuses new data`;
  const problems = [...faults, ...state.fullDatabases.map(describeFull)];
  const { look, mark, name } = HEALTH_LEVELS[level];
  byId("health").className = `notice ${look}`;
  draw("health", [level, summary, problems], () => [
    make("p", null, make("b", { class: "mark", "aria-hidden": "true" }, mark), ...withCode(` ${name}: ${summary}`)),
    problems.length > 0 ? make("ul", null, ...problems.map((problem) => make("li", null, ...withCode(problem)))) : "",
  ]);
  showMessage("status", `${mark} ${name}`, look);
  document.title = `Flotilla: ${name}`;
  announce([`${name}: ${summary}`, ...problems]);
}

let announced = "";

/** Announces the health to screen readers if it changes, apart from durations. */
function announce(words) {
  const text = words.join(". ").replaceAll("`", "");
  const lasting = text.replace(/ for \d+ (s|min|h|days)/g, "");
  if (lasting === announced) return;
  announced = lasting;
  byId("announcement").textContent = text;
}

function showFailure(failure) {
  const connection = byId("connection");
  const since = state.answeredAt ? ` The data below is from ${state.answeredAt.toLocaleTimeString()}.` : "";
  const others = state.cluster?.nodes.filter((node) => node.name !== state.here && node.state === "up") ?? [];
  const text = `${state.here ?? location.host}: ${failure.message}. Check that its process runs, or open another node.${since} Retrying.`;
  connection.hidden = false;
  draw("other-nodes", others, () => others.map((node) => make("li", null, node.name, " ", nodeLink(node))));
  document.body.classList.add("stale");
  if (state.cluster !== null) {
    addTraffic(state.cluster.nodes.map(({ name }) => ({ name, figures: null })));
    showClusterTraffic();
    showNode();
  }
  // Screen readers announce each assignment.
  if (connection.textContent !== text) connection.textContent = text;
  showMessage("status", "✕ No response", "bad");
  document.title = "Flotilla: no response";
}

// ---------------------------------------------------------------- charts

const NO_FIGURES = { reads: null, writes: null, errors: null, p50_us: null, p99_us: null };

/** The values of one figure, from the nodes that report it. */
const figuresOf = (nodes, field) => nodes.map((node) => node.figures?.[field] ?? null).filter((value) => value !== null);

/** Rates add up. Percentiles do not, so the cluster gets those of its slowest node. */
function clusterFigures(nodes) {
  const combine = (field) => {
    const values = figuresOf(nodes, field);
    if (values.length === 0) return null;
    return field.endsWith("_us") ? Math.max(...values) : sum(values);
  };
  return Object.fromEntries(Object.keys(NO_FIGURES).map((field) => [field, combine(field)]));
}

function addTraffic(nodes) {
  const now = nodeTime();
  const add = (samples, figures) => [...samples.filter((sample) => now - sample.at_ms < CHART_MS), { ...figures, at_ms: now }];
  for (const { name, figures } of nodes) {
    if (figures !== null || state.traffic.has(name)) state.traffic.set(name, add(state.traffic.get(name) ?? [], figures ?? NO_FIGURES));
  }
  // Only the history of this node is known from before the page was opened.
  const isAlone = nodes.length === 1 && state.traffic.has(nodes[0].name);
  state.clusterTraffic = isAlone ? state.traffic.get(nodes[0].name) : add(state.clusterTraffic, clusterFigures(nodes));
}

/** The next larger of 1, 2 or 5 times a power of ten. */
function niceMax(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value);
}

/** A chart of rates and a chart of latencies. Their time axis grows with the samples, from one minute to five. */
function drawTraffic(points) {
  if (points.length === 0) return [make("p", { class: "muted" }, "Its traffic is unknown to this node.")];
  const last = points.at(-1);
  const spanMs = Math.min(CHART_MS, 60_000 * Math.max(1, Math.ceil((nodeTime() - points[0].at_ms) / 60_000)));
  const rateMax = niceMax(Math.max(10, ...points.map((point) => Math.max(point.reads, point.writes, point.errors))));
  const decadeMax = Math.ceil(Math.log10(Math.max(10_000, ...points.map((point) => point.p99_us ?? 0))));
  const rates = ["reads", "writes", "errors"].map((line) => [line, `${known(last[line], formatRate)} ${line}/s`]);
  const times = [["p50", `median ${formatLatency(last.p50_us)}`], ["p99", `99th percentile ${formatLatency(last.p99_us)}`]];
  return [chart(rates, points, linearScale(rateMax), spanMs), chart(times, points, latencyScale(decadeMax), spanMs)];
}

/** A scale maps values to 0..1 (`place`), and has the labels of the axis and the sample's field for each line. */
function linearScale(max) {
  const ticks = [0, max / 2, max].map((value) => [value / max, formatRate(value)]);
  return { place: (value) => value / max, ticks, field: (line) => line };
}

/** Logarithmic, starting at 100 µs. */
function latencyScale(decadeMax) {
  const decadeMin = 2;
  const place = (micros) => Math.max(0, (Math.log10(Math.max(micros, 1)) - decadeMin) / (decadeMax - decadeMin));
  const decades = Array.from({ length: decadeMax - decadeMin + 1 }, (_, at) => 10 ** (decadeMin + at));
  return { place, ticks: decades.map((micros) => [place(micros), formatLatency(micros)]), field: (line) => `${line}_us` };
}

/** `lines` has the name of each line and the text of its legend. */
function chart(lines, points, scale, spanMs) {
  const isCurrent = points.at(-1).reads !== null;
  const words = isCurrent ? lines.map(([, text]) => text).join(", ") : "no current data";
  const legend = lines.map(([line, text]) => make("span", null, make("span", { class: `stroke ${line}` }), ` ${text}`));
  const svg = makeSvg("svg", { viewBox: "0 0 300 100", preserveAspectRatio: "none", role: "img", "aria-label": words });
  svg.append(...scale.ticks.map(([place]) => makeSvg("line", { x1: 0, x2: 300, y1: 100 - 100 * place, y2: 100 - 100 * place })));
  svg.append(...lines.map(([line]) => makeSvg("path", { class: line, d: linePath(points, scale.field(line), scale.place, spanMs) })));
  const labels = scale.ticks.map(([place, text]) => {
    const label = make("span", null, text);
    label.style.bottom = `${100 * place}%`;
    return label;
  });
  return make("figure", { class: "card" },
    make("figcaption", null, ...(isCurrent ? legend : [words])),
    make("div", { class: "plot" }, make("div", { class: "ticks", "aria-hidden": "true" }, ...labels), svg),
    make("p", { class: "times muted", "aria-hidden": "true" }, make("span", null, `${spanMs / 60_000} min ago`), make("span", null, "now")));
}

/** A line with gaps where samples are missing or have no value. */
function linePath(points, field, place, spanMs) {
  const end = nodeTime();
  let pen = "M";
  return points.map((point, at) => {
    if (at > 0 && point.at_ms - points[at - 1].at_ms > CHART_GAP_MS) pen = "M";
    const value = point[field];
    if (value === null || end - point.at_ms > spanMs) {
      pen = "M";
      return "";
    }
    const x = 300 * (1 - (end - point.at_ms) / spanMs);
    // The short line makes single samples visible as dots.
    const step = `${pen} ${x.toFixed(1)} ${(100 - 100 * place(value)).toFixed(1)}${pen === "M" ? " h 0.01" : ""}`;
    pen = "L";
    return step;
  }).join(" ");
}

// ---------------------------------------------------------------- bytes

const encoder = new TextEncoder();
// Keeps a byte order mark, so that the text has exactly the same bytes.
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** The bytes as text; `null` if they are not UTF-8. */
function textOf(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

const hexOf = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

function bytesOfHex(hex) {
  const digits = hex.replaceAll(/\s/g, "");
  if (/[^0-9a-f]/i.test(digits) || digits.length % 2) throw new Failure("invalid hex: expected pairs of 0 to 9 and a to f");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

const bytesOfBase64 = (text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0));

const base64Of = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

const bytesOf = (item, name) => (item[name] === undefined ? bytesOfBase64(item[`${name}_b64`]) : encoder.encode(item[name]));

/** An input field for bytes, as text or hex. Any other format is edited as text. */
class BytesField {
  constructor(id) {
    this.input = byId(id);
    this.form = byId(`${id}-form-of`);
    this.isHex = this.form.value === "hex";
    this.form.addEventListener("change", () => this.rewrite());
    this.input.addEventListener("paste", (event) => this.paste(event));
  }

  /** A field turns CRLF into LF, and one with a single line drops both. So such text is inserted as hex. */
  paste(event) {
    const pasted = event.clipboardData.getData("text/plain");
    const changed = this.input.type === "textarea" ? /\r/ : /[\r\n]/;
    if (this.form.value !== "text" || !changed.test(pasted)) return;
    event.preventDefault();
    const { value, selectionStart, selectionEnd } = this.input;
    this.bytes = encoder.encode(value.slice(0, selectionStart) + pasted + value.slice(selectionEnd));
    this.input.dispatchEvent(new Event("input"));
    showKeyResult("The pasted text has line ends that this field would change, so it is shown as hex.", "warn");
  }

  /** Selects a format without converting the content. */
  set format(format) {
    this.form.value = format;
    this.isHex = format === "hex";
  }

  get bytes() {
    return this.form.value === "hex" ? bytesOfHex(this.input.value) : encoder.encode(this.input.value);
  }

  /** Uses hex if the field would change the text, such as its line ends. */
  set bytes(bytes) {
    const text = textOf(bytes);
    this.input.value = text ?? "";
    this.format = text !== null && this.input.value === text ? "text" : "hex";
    if (this.form.value === "hex") this.input.value = hexOf(bytes);
  }

  /** Converts the content after a change of the format. */
  rewrite() {
    const format = this.form.value;
    try {
      if (format === "hex") {
        this.input.value = hexOf(encoder.encode(this.input.value));
      } else if (this.isHex) {
        this.bytes = bytesOfHex(this.input.value);
        if (this.isHex) throw new Failure("these bytes cannot be edited as text");
      }
      this.format = format;
    } catch (failure) {
      this.format = "hex";
      showKeyResult(failure.message, "bad");
    }
  }
}

/** Formats bytes as text with escaped invisible characters, or as ASCII with `\xff` if they are not UTF-8. */
function formatValue(bytes, lengthMax = 200) {
  const text = textOf(bytes);
  const escaped = text === null
    ? Array.from(bytes.subarray(0, lengthMax), formatByte)
    : Array.from(text.slice(0, lengthMax), (character) => character.replace(/[\p{C}\u2028\u2029]/u, escapedCharacter));
  return escaped.join("") + ((text ?? bytes).length > lengthMax ? " …" : "");
}

const formatByte = (byte) => (byte > 31 && byte < 127 && byte !== 92 ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, "0")}`);

const SHORT_ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

const escapedCharacter = (character) => SHORT_ESCAPES[character] ?? `\\u{${character.codePointAt(0).toString(16)}}`;

// ---------------------------------------------------------------- view: overview

const STATE_MARKS = { up: "✓", suspect: "?", down: "✕", joining: "…", draining: "↓", removed: "–" };

const formatState = (node) => `${STATE_MARKS[node.state] ?? "?"} ${node.state}`;

const tile = (label, value) => make("div", null, make("dt", null, label), make("dd", null, value));

function showOverview() {
  const { cluster } = state;
  const totals = [cluster.shards.length, cluster.moves.length + cluster.migrations.length, cluster.indexes?.length ?? 0];
  draw("totals", totals, ([shards, moves, indexes]) => [
    tile("shards", make("a", { href: "#shards" }, formatNumber(shards))),
    tile("moves", make("a", { href: "#moves-title" }, formatNumber(moves))),
    tile("indexes", make("a", { href: `#data?db=${cluster.indexes?.[0]?.db ?? 0}` }, formatNumber(indexes))),
  ]);
  showClusterTraffic();
  draw("nodes", [cluster, state.disk], ([{ nodes }]) => drawNodes(nodes));
  byId("backup").textContent = formatBackup(cluster);
}

const showClusterTraffic = () => draw("traffic", state.clusterTraffic, drawTraffic);

const COUNT_LABELS = { keys: "keys", connected_clients: "Redis clients", blocked_clients: "blocked clients" };
/** Each count asks all shards and all nodes. */
const COUNTS_POLL_MS = 3000;

/** Updates the counts of the cluster. Returns the time until the next update. */
async function pollCounts() {
  // `pollCluster` reports failures, and asks for a token.
  if (state.calls === null || state.failures > 0) return POLL_MS;
  const { counts } = await requestJson("v1/stats?counts=true").catch(() => ({ counts: {} }));
  // Only readers of all keys get this count, but every user sees those of the databases on the same page.
  counts.keys ??= state.databaseKeys;
  const figure = ([name, label]) => tile(label, known(counts[name], formatNumber));
  draw("counts", counts, () => Object.entries(COUNT_LABELS).map(figure));
  return COUNTS_POLL_MS;
}

function drawNodes(nodes) {
  const versions = new Set(nodes.map((node) => node.figures?.version).filter(Boolean));
  const heads = ["node", "state", "reads/s", "writes/s", "errors/s", "p99", "memory", "free disk", "data", "replicas", "leaders", "zone", "version"];
  const table = make("table", { class: "nodes" },
    make("thead", null, make("tr", null, ...heads.map((head) => make("th", { scope: "col" }, head)))),
    make("tbody", null, ...nodes.map((node) => nodeRow(node, versions.size > 1)), totalRow(nodes)));
  return [table];
}

function nodeRow(node, hasOtherVersions) {
  const { figures } = node;
  const number = (value, format = formatRate) => make("td", { class: "number" }, known(value, format));
  return make("tr", { class: `node ${node.state}` },
    make("th", { scope: "row" }, swatch(node), detailsLink(node), " ", make("span", { class: "muted" }, rolesOf(node).join(" · ")),
      node.verdict ? make("span", { class: "tag" }, `${node.verdict.kind}: ${node.verdict.cause}`) : null),
    make("td", { class: "state" }, formatState(node)),
    number(figures?.reads), number(figures?.writes),
    make("td", { class: figures?.errors > 0 ? "number bad" : "number" }, known(figures?.errors, formatRate)),
    number(figures?.p99_us, formatLatency), number(figures?.memory_bytes, formatBytes), number(node, formatFreeDisk),
    number(isKnownHere(node) ? node.bytes : null, formatBytes), number(node.replicas, String), number(node.leaders, String),
    make("td", { class: "zone" }, node.zone),
    make("td", { class: hasOtherVersions ? "warn" : "" }, known(figures?.version, String)));
}

/** The sum of all nodes, or the worst value. */
function totalRow(nodes) {
  const all = (field) => figuresOf(nodes, field);
  const cell = (text) => make("td", { class: "number" }, text);
  const worst = (values, choose, format) => (values.length > 0 ? format(choose(...values)) : "–");
  return make("tr", { class: "total" }, make("th", { scope: "row" }, "all"), make("td"),
    ...["reads", "writes", "errors"].map((field) => cell(formatRate(sum(all(field))))),
    cell(worst(all("p99_us"), Math.max, formatLatency)), cell(formatBytes(sum(all("memory_bytes")))),
    cell(worst(all("disk_free_bytes"), Math.min, (bytes) => `lowest ${formatBytes(bytes)}`)), cell(formatBytes(sum(nodes.map((node) => node.bytes)))),
    cell(sum(nodes.map((node) => node.replicas))), cell(sum(nodes.map((node) => node.leaders))), make("td"), make("td"));
}

/** Other nodes do not report the size of their disks, so only this node gets a share. */
function formatFreeDisk({ name, figures }) {
  const share = name === state.here && state.disk ? ` (${Math.floor((100 * state.disk.free) / state.disk.total)}%)` : "";
  return known(figures?.disk_free_bytes, (bytes) => formatBytes(bytes) + share);
}

function showDatabases(text) {
  const databases = {};
  const lines = text.matchAll(/^flotilla_database_(\w+)\{db="(\d+)"\} (\d+)$/gm);
  for (const [, name, db, value] of lines) (databases[db] ??= {})[name] = Number(value);
  const figure = ([db, one]) => {
    const evicted = `, ${one.evicted_keys_total.toLocaleString("en")} evicted`;
    const noun = one.keys === 1 ? "key" : "keys";
    const keys = `${one.keys.toLocaleString("en")} ${noun}${one.is_cache ? evicted : ""}`;
    const label = `${one.is_cache ? "cache" : "database"} ${db}: ${keys}`;
    const limit = one.max_bytes > 0 ? ` of ${formatBytes(one.max_bytes)}` : "";
    const isFull = state.fullDatabases.includes(db);
    const size = formatBytes(one.bytes) + limit + (isFull ? ", full" : "");
    const style = isFull ? { class: "warn" } : null;
    return make("div", null, make("dt", null, make("a", { href: `#data?db=${db}`, "data-name": db }, label)), make("dd", style, size));
  };
  const entries = Object.entries(databases);
  state.databaseKeys = entries.length > 0 ? sum(entries.map(([, one]) => one.keys)) : null;
  const isAtQuota = ([, one]) => !one.is_cache && one.max_bytes > 0 && one.bytes >= one.max_bytes;
  state.fullDatabases = entries.filter(isAtQuota).map(([db]) => db);
  const none = make("div", null, make("dt", null, "with keys or a limit"), make("dd", null, "–"));
  draw("databases", entries, () => (entries.length > 0 ? entries.map(figure) : [none]));
}

function formatBackup({ last_backup_ms: last, continuous_backup: continuous, standby, archives = [] }) {
  const age = (ms) => `${formatTime(Math.max(0, nodeTime() - ms))} ago`;
  const describe = ({ role, name, point_ms: point }) =>
    `${role === "standby" ? "Standby" : "Continuous backup"}: ` +
    `${point ? `last point ${age(point)}` : "no point yet"}${name ? ` (${name})` : ""}`;
  if (archives.length) return archives.map(describe).join("; ");
  if (standby) return describe({ ...standby, role: "standby" });
  if (continuous) return describe(continuous);
  return `Last backup: ${last ? age(last) : "none"}`;
}

// ---------------------------------------------------------------- view: data

/** The database that the view shows; null until the view is opened. */
let shownDatabase = null;

/** Opens an address such as `#data?db=3&key=jobs`. Without parameters, the view stays as it was. */
function openData(_, query) {
  if (query.size === 0 && shownDatabase === byId("database").value) return refreshData();
  const db = query.get("db");
  if (query.size > 0) byId("database").value = /^\d+$/.test(db) && db < DATABASES ? Number(db) : 0;
  resetData();
  scan.prefix = byId("prefix").value = query.get("prefix") ?? "";
  try {
    if (query.has("key")) openKey(encoder.encode(query.get("key")));
    else if (query.has("key_hex")) openKey(bytesOfHex(query.get("key_hex")));
  } catch (failure) {
    showKeyResult(failure.message, "bad");
  }
  if (query.has("index")) searchPage({ index: query.get("index"), q: query.get("q") ?? "", sort: query.get("sort") ?? "", offset: 0 });
  else listPage([]);
}

/** Removes the content of the previous database, because it must not stay if a request fails. */
function resetData() {
  shownDatabase = byId("database").value;
  fields.key.bytes = fields.value.bytes = new Uint8Array();
  closeKey();
  byId("items").hidden = true;
  showIndexes([]);
  loadIndexes();
}

function refreshData() {
  loadIndexes();
  reloadList();
}

/** Writes the state of the view into the address, for reloads and links. */
function keepDataAddress() {
  if (byId("data-view").hidden) return;
  const list = search ? { index: search.index, q: search.q, sort: search.sort } : { prefix: scan.prefix };
  const { opened } = keyForm;
  const key = opened && (textOf(opened) === null ? { key_hex: hexOf(opened).replaceAll(" ", "") } : { key: textOf(opened) });
  const entries = Object.entries({ db: byId("database").value, ...list, ...key });
  const query = new URLSearchParams(entries.filter(([name, value]) => value !== "" && !(name === "db" && value === "0")));
  history.replaceState(null, "", query.size > 0 ? `#data?${query}` : "#data");
}

const databaseOptions = () => Array.from({ length: DATABASES }, (_, number) => make("option", null, String(number)));

function listenToDatabase() {
  byId("database").append(...databaseOptions());
  byId("database").addEventListener("change", () => {
    resetData();
    listPage([]);
  });
}

// ---------------------------------------------------------------- view: data, one key

const fields = { key: new BytesField("key"), value: new BytesField("value") };

/**
 * What the form knows of its key. Another database, another name or a Get replaces this object.
 * An action keeps the one with which it began, and changes the page only while that is the current one.
 */
const newKeyForm = () => ({
  opened: null, // the bytes of the key in the address; they stay after a failed request, so that it opens after a login
  seen: null, // the `path`, `version` and `content` that were last read or written, and whether the value `isWhole` in the editor
  isWriting: false,
});

let keyForm = newKeyForm();

const showKeyResult = (text, className = "") => showMessage("key-result", text, className);

/** The path of a key, with the selected database. */
function keyPath(bytes) {
  if (bytes.length === 0) throw new Failure("Enter a key.");
  return `v1/kv/${pathSegment(bytes, "key")}?db=${byId("database").value}`;
}

/** Percent-encodes the name of a key or an index. */
function pathSegment(bytes, noun) {
  const text = textOf(bytes);
  // Browsers treat these as directories, even if they are escaped.
  if (text === "." || text === "..") throw new Failure(`Browsers cannot request this ${noun}. Use the command line.`);
  // A proxy with a path prefix decodes the path and merges such parts: the request would reach another key.
  const parts = String.fromCharCode(...bytes).split("/");
  const isMerged = (part, at) => part === "." || part === ".." || (part === "" && at < parts.length - 1);
  if (location.pathname !== "/" && parts.some(isMerged)) {
    throw new Failure(`The proxy may change this ${noun}. Use the command line, or open the dashboard without a path prefix.`);
  }
  return Array.from(bytes, pathByte).join("");
}

function pathByte(byte) {
  const character = String.fromCharCode(byte);
  return /[A-Za-z0-9_~.-]/.test(character) ? character : `%${byte.toString(16).padStart(2, "0")}`;
}

/** A proxy that compresses may send `W/"116"` or `"116-gzip"` for `"116"`. */
const versionOf = (response) => response.headers.get("etag")?.match(/\d+/)?.[0] ?? "";

/** The Unix time in ms at which the key of a response expires, or null. */
const expiryOf = (response) => Number(response.headers.get("flotilla-expires-at-ms")) || null;

/** The expiry of the key in the form. */
let shownExpiry = null;

function showTtl(expiry = shownExpiry) {
  shownExpiry = expiry;
  byId("key-ttl").hidden = expiry === null;
  if (expiry === null) return;
  const time = new Date(expiry).toLocaleString();
  const text = expiry > nodeTime() ? `TTL ${formatTtl(expiry)}, until ${time}` : `TTL ended at ${time}`;
  draw("key-ttl", text, () => [text]);
}

/** The condition that the key still has this version, or does not exist. */
function unchanged(version) {
  return version === null ? { "If-None-Match": "*" } : { "If-Match": `"${version}"` };
}

function openKey(key) {
  fields.key.bytes = key;
  closeKey();
  // The value of the previous key must not stay under this name if the request fails.
  fields.value.bytes = new Uint8Array();
  reopenKey();
}

function reopenKey() {
  keyForm = newKeyForm();
  runOnKey(getKey);
}

async function getKey(form) {
  const key = fields.key.bytes;
  const path = keyPath(key);
  form.opened = key;
  showTtl(null);
  keepDataAddress();
  try {
    const { response, note } = await readKey(`${path}&limit=${COLLECTION_ITEMS_SHOWN}`);
    const body = new Uint8Array(await response.arrayBuffer());
    if (form !== keyForm) return;
    showEditor();
    const type = response.headers.get("flotilla-type");
    const summary = isCollection(type) ? showCollection(JSON.parse(textOf(body))) : showValue(body, type === "json");
    const isWhole = !isCollection(type) && body.length <= VALUE_BYTES_SHOWN_MAX;
    form.seen = { path, version: versionOf(response), content: formatContent(type, body), isWhole };
    showTtl(expiryOf(response));
    showKeyResult(`${formatValue(key)}: version ${versionOf(response)}, ${summary}${note}`, note ? "warn" : "good");
  } catch (failure) {
    if (form === keyForm) showEditor();
    throw failure;
  }
}

/** Such as "a hash of 2 items", from the type and the body of a response. */
function formatContent(type, body) {
  if (isCollection(type)) return `a ${formatCollection(JSON.parse(textOf(body)))}`;
  return `a ${type === "json" ? "document" : "string"} of ${formatBytes(body.length)}`;
}

/** Shows a string or a document, and returns its description. */
function showValue(value, isDocument) {
  const size = `${isDocument ? "document" : "string"} of ${formatBytes(value.length)}`;
  if (value.length > VALUE_BYTES_SHOWN_MAX) {
    fields.value.bytes = new Uint8Array();
    // Otherwise, Put would write an empty value.
    byId("put").disabled = true;
    return `${size}, too long to show`;
  }
  fields.value.bytes = value;
  if (isDocument) {
    const tokens = jsonTokens(textOf(value));
    if (tokens.length <= DOCUMENT_TOKENS_SHOWN) fields.value.bytes = encoder.encode(indentJson(tokens).join(""));
    fields.value.format = "json";
    showForm("json", documentForm(tokens));
  }
  return textOf(value) === null ? `${size}, not UTF-8` : size;
}

/** Shows the first items of a collection, and returns its description. */
function showCollection(page) {
  const items = page.items.slice(0, COLLECTION_ITEMS_SHOWN);
  fields.value.bytes = new Uint8Array();
  showForm(page.type, COLLECTION_FORMS[page.type](items));
  return formatCollection(page) + (items.length < page.length ? `, the first ${items.length} are shown` : "");
}

/** Replaces the editor with the form of a type. */
function showForm(type, elements) {
  byId("shown").replaceChildren(...elements);
  byId("shown").dataset.type = type;
  byId("shown").hidden = false;
  byId("editor").hidden = true;
  byId("edit").hidden = type !== "json";
  byId("put").disabled = true;
}

function showEditor() {
  byId("shown").hidden = true;
  byId("editor").hidden = false;
  byId("edit").hidden = true;
  byId("put").disabled = false;
}

function closeKey() {
  keyForm = newKeyForm();
  showKeyResult("");
  showTtl(null);
  showEditor();
}

/** The `version`, `content` and `expiry` that a key has now. The version is null if it does not exist, and undefined if the user may not read it. */
async function inspectKey(path) {
  try {
    const response = await request(`${path}&limit=1&timeout=${serverTimeout()}`);
    const type = response.headers.get("flotilla-type");
    const length = response.headers.get("content-length");
    // Only the size of a string is needed, and it can be large.
    const isSkipped = !isCollection(type) && length > VALUE_BYTES_SHOWN_MAX;
    if (isSkipped) await response.body.cancel();
    const body = isSkipped ? { length: Number(length) } : new Uint8Array(await response.arrayBuffer());
    return { version: versionOf(response), content: formatContent(type, body), expiry: expiryOf(response) };
  } catch (failure) {
    if (failure.status === 404) return { version: null, expiry: null };
    if (failure.status === 403) return { version: undefined, content: "a value that you may not read", expiry: null };
    throw failure;
  }
}

/** The key in the form, and what the form has seen of it. An action reads the page only here, before its first request. */
function targetOf(form) {
  const key = fields.key.bytes;
  const path = keyPath(key);
  const db = byId("database").value;
  // The format of the key can change without an input.
  return { key, path, db, name: `${formatValue(key)} in database ${db}`, seen: form.seen?.path === path ? form.seen : null };
}

/** Writes a value if the key has `version`. Returns the `status` and the new `version`, or `expired`. */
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

/** Writes the value, and keeps the expiry of the key. The user must confirm unless the form has the whole value that it replaces. */
async function putKey(form) {
  const { key, path, db, name, seen } = targetOf(form);
  const isDocument = fields.value.form.value === "json";
  const write = { key, path, db, body: fields.value.bytes, isDocument };
  let agreed = seen?.isWhole ? seen.version : null;
  let lastKnown = agreed; // a user who may not read learns the version only from a refusal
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
      const type = isDocument ? "json" : null;
      form.seen = result.version ? { path, version: result.version, content: formatContent(type, write.body), isWhole: true } : null;
      form.opened = key;
      reloadList();
      if (form !== keyForm) return;
      const action = `${result.status === 201 ? "created as" : "replaced with"} a ${isDocument ? "document" : "string"}`;
      const outcome = `${action}, version ${result.version}, ${expiry === null ? "no TTL" : "TTL kept"}`;
      showKeyResult(`${formatValue(key)}: ${result.expired ? "it has expired" : outcome}`, result.expired ? "warn" : "good");
      showTtl(expiry);
      return;
    } catch (failure) {
      if (failure.status !== 412) throw failure;
      lastKnown = failure.version || null;
    }
  }
}

/** Deletes the version that the question names. A user who may not read the key knows none. */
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
    } catch (failure) {
      if (failure.status !== 412) throw failure;
    }
    ({ version, content } = await inspectKey(path));
    question = `${name} has changed: it is now ${content}. Delete it anyway?`;
  }
  if (form === keyForm) {
    closeKey();
    showKeyResult(`${formatValue(key)}: ${deleted ? "deleted" : "it did not exist"}`, "good");
  }
  reloadList();
}

/** Asks for confirmation. `yes` is the label of the button. */
function confirmed(question, yes) {
  const dialog = byId("confirm");
  byId("confirm-text").textContent = question;
  byId("confirm-yes").textContent = yes;
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true }));
}

async function runOnKey(action) {
  const form = keyForm;
  if (!byId("key-form").reportValidity()) return;
  showKeyResult("loading …", "muted");
  const failure = await action(form).catch((failure) => failure);
  if (form !== keyForm) return failure;
  if (failure) showKeyResult(failure.message, "bad");
  if (byId("key-result").textContent === "loading …") showKeyResult("");
}

/** Runs one write of a form at a time, because a second one would conflict with the first. */
async function writeOnKey(action, verb) {
  const form = keyForm;
  if (form.isWriting) return;
  form.isWriting = true;
  const key = formatText(byId("key").value);
  byId("earlier-write").hidden = true;
  const lateFailure = await runOnKey(action);
  form.isWriting = false;
  if (!lateFailure) return;
  byId("earlier-write").textContent = `The earlier ${verb} of ${key} has failed: ${lateFailure.message}`;
  byId("earlier-write").hidden = false;
}

function listenToKeys() {
  byId("key-form").addEventListener("submit", (event) => {
    event.preventDefault();
    reopenKey();
  });
  byId("put").addEventListener("click", () => writeOnKey(putKey, "Put"));
  byId("delete").addEventListener("click", () => writeOnKey(deleteKey, "Delete"));
  byId("edit").addEventListener("click", () => {
    showEditor();
    byId("value").focus();
  });
  byId("key").addEventListener("input", closeKey);
  byId("confirm-yes").addEventListener("click", () => byId("confirm").close("yes"));
  byId("confirm-no").addEventListener("click", () => byId("confirm").close());
}

// ---------------------------------------------------------------- view: data, the form of each type

const isCollection = (type) => Boolean(type) && type !== "json";

const typeName = (type) => (type === "zset" ? "sorted set" : type ?? "string");

const formatCollection = ({ type, length }) => `${typeName(type)} of ${count(length, "item")}`;

const formatTtl = (ms) => formatTime(Math.max(0, ms - nodeTime()));

const formatText = (text, lengthMax) => formatValue(encoder.encode(text), lengthMax);

const itemText = (item, name) => formatValue(bytesOf(item, name), 1000);

const COLLECTION_FORMS = {
  hash: hashForm,
  list: (items) => [makeTable("rows numbered", ["index", "value"], items.map((item, at) => [String(at), itemText(item, "value")]))],
  set: (items) => [make("ul", { class: "members" }, ...items.map((item) => make("li", null, itemText(item, "member"))))],
  zset: (items) => [makeTable("rows", ["member", "score"], items.map((item) => [itemText(item, "member"), String(item.score)]))],
  stream: streamForm,
};

function hashForm(items) {
  const width = items.some((item) => item.expires_at_ms) ? 3 : 2;
  const row = (item) => [itemText(item, "field"), itemText(item, "value"), known(item.expires_at_ms, formatTtl)].slice(0, width);
  return [makeTable("rows", ["field", "value", "TTL"].slice(0, width), items.map(row))];
}

/** The groups follow the entries, so a long stream shows none. */
function streamForm(items) {
  const pairsOf = (entry) => pairList(entry.fields.map((pair) => [itemText(pair, "field"), itemText(pair, "value")]));
  const entries = items.filter((item) => item.fields).map((entry) => [entry.id, pairsOf(entry)]);
  const groups = items.filter((item) => item.last_id && (item.group ?? item.group_b64) !== undefined);
  const groupRows = groups.map((group) => [itemText(group, "group"), group.last_id]);
  return [makeTable("rows", ["id", "fields"], entries), ...(groups.length > 0 ? [makeTable("rows", ["group", "last delivered id"], groupRows)] : [])];
}

const pairList = (pairs) =>
  make("ul", { class: "pairs" }, ...pairs.map(([name, value]) => make("li", null, make("span", { class: "muted" }, name), " ", value)));

function documentForm(tokens) {
  const parts = indentJson(tokens.slice(0, DOCUMENT_TOKENS_SHOWN));
  const text = make("pre");
  parts.forEach((part, at) => text.append(parts[at + 1] === ": " ? make("b", null, part) : part));
  return tokens.length > DOCUMENT_TOKENS_SHOWN ? [text, make("p", { class: "muted" }, "Press Edit to see the rest.")] : [text];
}

/** Splits valid JSON. Documents never go through `JSON.parse`, which rounds 64-bit integers and reorders members. */
const jsonTokens = (text) => text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g);

/** The tokens, with line breaks and indentation between them. */
function indentJson(tokens) {
  const opens = (token) => token === "{" || token === "[";
  const closes = (token) => token === "}" || token === "]";
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(depth)}`;
  return tokens.flatMap((token, at) => {
    if (opens(token) && !closes(tokens[at + 1])) {
      depth += 1;
      return [token, newLine()];
    }
    if (closes(token) && !opens(tokens[at - 1])) {
      depth -= 1;
      return [newLine(), token];
    }
    return token === "," ? [token, newLine()] : [token === ":" ? ": " : token];
  });
}

/** The members of an object or the elements of an array, as pairs of a name and the tokens of the value. */
function jsonMembers(tokens) {
  const parts = [[]];
  let depth = 0;
  for (const token of tokens.slice(1, -1)) {
    if (token === "{" || token === "[") depth += 1;
    if (token === "}" || token === "]") depth -= 1;
    if (token === "," && depth === 0) parts.push([]);
    else parts.at(-1).push(token);
  }
  const pair = (part, at) => (tokens[0] === "{" ? [JSON.parse(part[0]), part.slice(2)] : [String(at), part]);
  return parts.filter((part) => part.length > 0).map(pair);
}

// ---------------------------------------------------------------- view: data, the list of keys

/** The current page: the cursors of this page and the ones before it, and the cursor of the next page. */
const scan = { prefix: "", cursors: [], next: null };

/** The keys of a prefix and the results of a search share one place. */
const listTurn = turns();

const reloadList = () => (search ? searchPage(search) : listPage(scan.cursors));

/** Shows the page that `load` returns: its table, a summary, and whether there are pages before and after it. */
async function showPage(load) {
  const isLast = listTurn();
  keepDataAddress();
  markActiveIndex();
  showMessage("scan-result", "loading …");
  byId("page-back").disabled = byId("page-next").disabled = true;
  const advice = () => (state.cluster?.authoritative === false ? ". Lists and searches need a quorum, but Get can read a single key." : "");
  const page = await load(isLast).catch((failure) => ({ rows: [], summary: failure.message + advice(), look: "bad" }));
  if (!isLast()) return;
  byId("item-heads").replaceChildren(...(page.heads ?? []).map((head) => make("th", { scope: "col" }, head)));
  byId("item-rows").replaceChildren(...page.rows);
  byId("items").className = search ? "rows hits" : "rows keys";
  byId("items").hidden = page.rows.length === 0;
  showMessage("scan-result", page.summary, page.look);
  byId("page-back").disabled = !page.hasBack;
  byId("page-next").disabled = !page.hasNext;
}

function listPage(cursors) {
  search = null;
  scan.cursors = cursors;
  return showPage(async (isLast) => {
    const query = new URLSearchParams({ db: byId("database").value, prefix: scan.prefix, limit: ITEMS_PER_PAGE, cursor: cursors.at(-1) ?? "" });
    const { items, cursor } = await requestJson(`v1/kv?${query}&timeout=${serverTimeout()}`);
    if (isLast()) scan.next = cursor;
    const none = scan.prefix.endsWith("*") ? "no keys: a prefix is not a pattern, so try it without the *" : "no keys";
    const some = `page ${cursors.length + 1}, ${count(items.length, "key")}${cursor ? "" : ", the last page"}`;
    return {
      heads: ["key", "type", "value", "TTL", "version"],
      rows: items.map(itemRow),
      summary: items.length === 0 ? none : some,
      hasBack: cursors.length > 0,
      hasNext: cursor !== null,
    };
  });
}

const binaryTag = (bytes) => (textOf(bytes) === null ? make("span", { class: "tag" }, "not UTF-8") : null);

function keyLink(key) {
  const button = make("button", { type: "button", class: "link" }, formatValue(key));
  button.addEventListener("click", () => {
    openKey(key);
    byId("key-form").scrollIntoView({ block: "nearest" });
  });
  return button;
}

const keyCell = (key) => make("td", null, keyLink(key), binaryTag(key));

function itemRow(item) {
  const valueCell = (value) =>
    make("td", null, formatValue(value, textOf(value) === null ? 10 : 30), " ", make("span", { class: "size muted" }, formatBytes(value.length)), binaryTag(value));
  return make("tr", null,
    keyCell(bytesOf(item, "key")),
    make("td", { class: "muted" }, typeName(item.type)),
    isCollection(item.type) ? make("td", { class: "muted" }, count(item.length, "item")) : valueCell(bytesOf(item, "value")),
    make("td", null, known(item.expires_at_ms, formatTtl)),
    make("td", null, String(item.version)));
}

function listenToScans() {
  byId("scan-form").addEventListener("submit", (event) => {
    event.preventDefault();
    scan.prefix = byId("prefix").value;
    listPage([]);
  });
  const turnHits = (pages) => searchPage({ ...search, offset: search.offset + pages * HITS_PER_PAGE });
  byId("page-next").addEventListener("click", () => (search ? turnHits(1) : listPage([...scan.cursors, scan.next])));
  byId("page-back").addEventListener("click", () => (search ? turnHits(-1) : listPage(scan.cursors.slice(0, -1))));
}

// ---------------------------------------------------------------- view: data, indexes

/** The search whose results replace the list of keys: its `index`, `q`, `sort` and `offset`. */
let search = null;

const indexTurn = turns();

/** The indexes that the status of the cluster named at the last request for their definitions. */
let indexesRequested = null;

const statusOfIndexes = () => (state.cluster?.indexes ?? []).filter(({ db }) => String(db) === shownDatabase);

const indexesInStatus = () => JSON.stringify([state.cluster?.authoritative, statusOfIndexes().map(({ name }) => name)]);

async function loadIndexes() {
  const isLast = indexTurn();
  indexesRequested = indexesInStatus();
  const { indexes, failure } = await requestJson(`v1/indexes?db=${shownDatabase}&timeout=${serverTimeout()}`).catch((failure) => ({ failure }));
  if (!isLast()) return;
  if (failure) return showMessage("index-result", `The indexes are unavailable: ${failure.message}`, "warn");
  showMessage("index-result", indexes.length === 0 ? "This database has no index. FT.CREATE or PUT /v1/indexes/NAME creates one." : "");
  showIndexes(indexes);
  showIndexStatus();
  markActiveIndex();
}

/** Marks the index of the search, and scrolls it into view unless the user is in the form of an index. */
function markActiveIndex() {
  const list = byId("indexes");
  for (const form of list.children) form.setAttribute("aria-current", form.dataset.name === search?.index);
  const active = list.querySelector('[aria-current="true"]');
  if (active && !list.contains(document.activeElement)) {
    const [inner, outer] = [active.getBoundingClientRect(), list.getBoundingClientRect()];
    if (inner.top < outer.top || inner.bottom > outer.bottom) list.scrollTop += inner.top - outer.top;
  }
  showMoreIndexes();
}

/** So much of an index can be cut off without hiding its text. */
const INDEX_PADDING_PX = 10;

/** Counts the indexes that are not fully in view, because many browsers hide scroll bars. */
function showMoreIndexes() {
  const list = byId("indexes");
  const outer = list.getBoundingClientRect();
  const boxes = [...list.children].map((form) => form.getBoundingClientRect());
  const above = boxes.filter(({ top }) => top < outer.top - INDEX_PADDING_PX).length;
  const below = boxes.filter(({ bottom }) => bottom > outer.bottom + INDEX_PADDING_PX).length;
  const places = [above > 0 && `↑ ${above} more above`, below > 0 && `↓ ${below} more below`].filter(Boolean);
  byId("more-indexes").hidden = boxes.length < 2 || places.length === 0;
  byId("more-indexes").textContent = [`${boxes.length} indexes`, ...places].join(" · ");
}

function listenToIndexes() {
  byId("indexes").addEventListener("scroll", showMoreIndexes);
  new ResizeObserver(showMoreIndexes).observe(byId("indexes"));
}

/** Keeps the forms of unchanged indexes, because the user may be typing. */
function showIndexes(indexes) {
  const forms = new Map([...byId("indexes").children].map((form) => [form.dataset.index, form]));
  draw("indexes", indexes, () => indexes.map((index) => forms.get(JSON.stringify(index)) ?? indexForm(index)));
}

const QUERY_EXAMPLES = { text: (name) => `@${name}:word`, tag: (name) => `@${name}:{tag}`, numeric: (name) => `@${name}:[0 100]` };

function indexForm(index) {
  const { name, definition } = index;
  const searchable = Object.entries(definition.fields).filter(([, { type }]) => type in QUERY_EXAMPLES);
  const example = searchable.slice(0, 3).map(([field, { type }]) => QUERY_EXAMPLES[type](field.replace(/[^\w\u0080-\uffff]/g, "\\$&"))).join(" ");
  const input = make("input", { type: "search", placeholder: example, "aria-label": `Query of ${name}`, autocomplete: "off", autocapitalize: "off", spellcheck: "false" });
  const orders = searchable.flatMap(([field]) => [[field, `${field} ↑`], [`-${field}`, `${field} ↓`]]);
  const sort = make("select", { "aria-label": `Order of ${name}` }, ...[["", "best first"], ...orders].map(([value, text]) => make("option", { value }, text)));
  if (search?.index === name) [input.value, sort.value] = [search.q, search.sort];
  const prefixes = definition.prefixes.filter(Boolean).map((prefix) => `"${formatText(prefix)}"`).join(", ");
  const schema = Object.entries(definition.fields).map(([field, { type }]) => `${formatText(field)} (${type})`).join(", ");
  const form = make("form", { class: "index", "data-name": name, "data-index": JSON.stringify(index) },
    make("p", null, make("b", null, formatText(name)), " ", make("span", { class: "index-status muted" })),
    make("p", { class: "bar" }, input, sort, make("button", { type: "submit" }, "Search")),
    make("p", { class: "schema muted" }, `${definition.type === "json" ? "documents" : "hashes"}${prefixes ? ` with the prefix ${prefixes}` : ""} · ${schema}`),
    make("p", { class: "rejection", role: "status" }));
  const submit = (event) => {
    event.preventDefault();
    searchPage({ index: name, q: input.value, sort: sort.value, offset: 0 });
  };
  form.addEventListener("submit", submit);
  sort.addEventListener("change", submit);
  return form;
}

function showIndexStatus() {
  if (byId("data-view").hidden) return;
  if (indexesRequested !== indexesInStatus()) loadIndexes();
  for (const form of byId("indexes").children) {
    const status = statusOfIndexes().find(({ name }) => name === form.dataset.name);
    const line = form.querySelector(".index-status");
    if (line.dataset.status === JSON.stringify(status ?? null)) continue;
    line.dataset.status = JSON.stringify(status ?? null);
    const hadFocus = line.contains(document.activeElement);
    line.replaceChildren(...(status ? indexFigures(status, form) : []));
    if (hadFocus) line.querySelector("button")?.focus({ preventScroll: true });
    if (status?.rejected === 0) form.querySelector(".rejection").replaceChildren();
  }
  showMoreIndexes();
}

/** Shows one document that the index of a form has rejected, and the cause. */
async function showRejection(form) {
  const line = form.querySelector(".rejection");
  line.textContent = "loading …";
  try {
    const name = pathSegment(encoder.encode(form.dataset.name), "index");
    const url = `v1/indexes/${name}?db=${shownDatabase}&timeout=${serverTimeout(SEARCH_TIMEOUT_MS)}`;
    const { rejected, rejected_example: example } = await (await request(url, { signal: AbortSignal.timeout(SEARCH_TIMEOUT_MS) })).json();
    if (!example) line.textContent = "The index names no rejected document.";
    else line.replaceChildren(rejected > 1 ? `One of ${formatNumber(rejected)} rejected: ` : "Rejected: ", rejectedKey(example.key), " – ", ...withCode(example.cause));
  } catch (failure) {
    line.textContent = `The rejected documents are unavailable: ${failure.message}`;
  }
  line.scrollIntoView({ block: "nearest" });
}

/** The node escapes a key that is not UTF-8. Such a name would open another key, so it is no link. */
const rejectedKey = (name) => (name.includes("\\x") ? name : keyLink(encoder.encode(name)));

function indexFigures({ documents, bytes, lag, rejected, backfill_percent: percent, counted }, form) {
  const words = `${formatNumber(rejected)} rejected`;
  const button = make("button", { type: "button", class: "link warn", title: "Show a rejected document and the cause" }, words);
  button.addEventListener("click", () => showRejection(form));
  return [
    `${count(documents, "document")} · ${formatBytes(bytes)} · lag ${formatNumber(lag)} · `,
    rejected > 0 ? button : words,
    counted ? "" : " · some shards are not counted",
    counted && percent < 100 ? make("label", { class: "warn" }, ` · backfill ${percent}% `, make("progress", { value: percent, max: 100 })) : "",
  ];
}

function searchPage(wanted) {
  search = wanted;
  const { index, q, sort, offset } = wanted;
  return showPage(async () => {
    const query = new URLSearchParams({ db: byId("database").value, q, limit: HITS_PER_PAGE, offset, timeout: serverTimeout(SEARCH_TIMEOUT_MS) });
    if (sort) query.set("sort", sort);
    const url = `v1/indexes/${pathSegment(encoder.encode(index), "index")}/search?${query}`;
    const text = await (await request(url, { signal: AbortSignal.timeout(SEARCH_TIMEOUT_MS) })).text();
    const { total, results } = JSON.parse(text);
    const exact = jsonMembers(member(jsonTokens(text), "results"));
    const range = results.length < total ? `, ${offset + 1} to ${offset + results.length} are shown` : "";
    return {
      heads: sort ? ["key", "content"] : ["key", "content", "score"],
      rows: results.map((hit, at) => hitRow(hit, member(exact[at][1], "document"))),
      summary: `${count(total, "result")} in ${formatText(index)}${results.length > 0 ? range : ""}`,
      hasBack: offset > 0,
      hasNext: offset + results.length < total,
    };
  });
}

const member = (tokens, name) => jsonMembers(tokens).find(([own]) => own === name)?.[1];

/** `tokens` are those of the document. A hash has none. */
function hitRow(hit, tokens) {
  const pairs = tokens ? documentPairs(tokens) : hashPairs(hit);
  const shown = pairs.slice(0, HIT_FIELDS_SHOWN).map(([name, bytes]) => [formatText(name, 40), formatValue(bytes, 80)]);
  if (pairs.length > shown.length) shown.push([`and ${pairs.length - shown.length} more`, ""]);
  return make("tr", null, keyCell(bytesOf(hit, "key")), make("td", null, pairList(shown)),
    hit.score === undefined ? null : make("td", null, known(hit.score, (score) => String(+score.toPrecision(3)))));
}

function documentPairs(tokens) {
  const bytes = (value) => encoder.encode(value[0].startsWith('"') ? JSON.parse(value[0]) : value.join(""));
  return (tokens[0] === "{" ? jsonMembers(tokens) : [["$", tokens]]).map(([name, value]) => [name, bytes(value)]);
}

const hashPairs = ({ hash = {}, hash_b64: binary = {} }) => [
  ...Object.entries(hash).map(([name, text]) => [name, encoder.encode(text)]),
  ...Object.entries(binary).map(([name, text]) => [name, bytesOfBase64(text)]),
];

// ---------------------------------------------------------------- view: changes

/** Follows a prefix until the signal aborts. `EventSource` cannot send the token. */
async function watch(prefix, signal) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = token === null ? {} : { authorization: `Bearer ${token}` };
  const db = byId("watch-database").value;
  let [from, note] = ["", `watching database ${db}, newest first`];
  while (!signal.aborted) {
    try {
      const response = await fetch(`v1/watch?${new URLSearchParams({ db, prefix, from })}`, { headers, signal });
      if (response.status === 410) [from, note] = ["", "watching, but some changes were missed"];
      // A proxy's errors are not JSON.
      if (!response.ok) throw new Error((await response.json().catch(() => ({}))).detail ?? `status ${response.status}`);
      byId("watch-result").textContent = note;
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = "", part; !(part = await reader.read()).done; ) {
        const texts = (rest + part.value).split("\n\n");
        rest = texts.pop();
        const events = texts.slice(-ITEMS_PER_PAGE).map((text) => Object.fromEntries(text.split("\n").map((line) => line.split(/: (.*)/s))));
        from = events.at(-1)?.id ?? from;
        events.filter(({ event }) => event && event !== "progress").forEach(showChange);
        const progress = events.findLast(({ event }) => event === "progress");
        const down = progress && JSON.parse(progress.data).unavailable_shards;
        if (progress) byId("watch-result").textContent = down ? `${count(down.length, "shard")} unavailable: changes are delayed` : note;
      }
    } catch (failure) {
      if (!signal.aborted) byId("watch-result").textContent = `${failure.message}; retrying`;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

function showChange({ event, data }) {
  const [item, rows] = [JSON.parse(data), byId("change-rows")];
  const content = () => (isCollection(item.type) ? formatCollection(item) : formatValue(bytesOf(item, "value"), 80));
  const value = event === "put" ? content() : "";
  const cells = [new Date().toLocaleTimeString(), event, formatValue(bytesOf(item, "key")), value];
  rows.prepend(make("tr", null, ...cells.map((cell) => make("td", null, cell))));
  rows.children[ITEMS_PER_PAGE]?.remove();
  byId("changes").hidden = false;
}

function listenToWatches() {
  let running = null;
  byId("watch-database").append(...databaseOptions());
  byId("watch-form").addEventListener("submit", (event) => {
    event.preventDefault();
    running?.abort();
    running = running ? null : new AbortController();
    byId("watch").textContent = running ? "Stop" : "Watch";
    byId("watch-result").textContent = running ? "connecting …" : "stopped";
    if (!running) return;
    byId("change-rows").replaceChildren();
    watch(byId("watch-prefix").value, running.signal);
  });
}

// ---------------------------------------------------------------- view: shards

function showShards() {
  const { nodes, shards, migrations, hot_slots: hotSlots } = state.cluster;
  const ids = shards.map((shard) => shard.id);
  if (!ids.includes(state.shard)) state.shard = ids[0];
  draw("shard-number", ids, () => ids.map((id) => make("option", { value: id }, shardName(id))));
  const leaders = shards.map((shard) => shard.leader);
  const names = nodes.map((node) => node.name);
  const ranges = [...shards, ...migrations].map((each) => each.slots);
  draw("slots", [names, leaders, ids, ranges, hotSlots.map((hot) => hot.slot)], drawSlots);
  draw("hot-slots", hotSlots, () => hotSlots.map(hotSlotItem));
  draw("legend", [names, leaders, migrations.length], drawLegend);
  draw("matrix", [nodes.map((node) => [node.name, node.state]), shards.map((shard) => [shard.id, shard.leader, shard.replicas])], drawMatrix);
  showShard();
}

function drawLegend([names, leaders, migrations]) {
  const led = (name) => leaders.filter((leader) => leader === name).length;
  const item = (color, text) => make("li", null, make("span", { class: `swatch ${color}` }), ` ${text}`);
  const items = names.filter(led).map((name) => item(colorOf(name), `${name} leads ${led(name)}`));
  if (led(null) > 0) items.push(item("leaderless", `no leader: ${led(null)}`));
  if (migrations > 0) items.push(item("migrating", `${count(migrations, "migration")} to another shard`));
  return items;
}

function drawSlots() {
  const { shards, migrations, hot_slots: hotSlots } = state.cluster;
  return [
    ...shards.map((shard) => atSlots(shard.slots, segment(shard))),
    ...migrations.map((migration) => atSlots(migration.slots, make("span", { class: "migrating", title: migrationName(migration) }))),
    ...hotSlots.map(({ slot }) => atSlots([slot, slot], make("span", { class: "hot", "aria-hidden": "true" }, "▼"))),
  ];
}

/** Positions an element in the bar of all slots. */
function atSlots([first, last], element) {
  element.style.left = `${(100 * first) / SLOTS}%`;
  element.style.width = `${(100 * (last + 1 - first)) / SLOTS}%`;
  return element;
}

function segment(shard) {
  return make("div", {
    class: shard.leader === null ? "leaderless" : colorOf(shard.leader),
    role: "button",
    tabindex: -1,
    "data-name": shard.id,
    "data-shard": shard.id,
    "aria-label": `shard ${shard.id}, ${shard.leader === null ? "no leader" : `led by ${shard.leader}`}`,
  }, make("span", null, shardName(shard.id)));
}

const hotSlotItem = ({ slot, shard, by, percent, hottest_keys: keys }) =>
  make("li", null, `▼ Hot slot ${slot} has ${percent}% of the ${by} of ${shardName(shard)} and cannot be split. Use more keys or hash tags.`,
    keys ? make("ul", null, ...keys.map(hotKeyItem)) : null);

function hotKeyItem(key) {
  const database = key.db === 0 ? "" : `, in database ${key.db}`;
  const name = formatValue(bytesOf(key, "key")) + (key.truncated ? " …" : "");
  return make("li", null, `${key.percent}% of its load${database}: `, make("code", null, name));
}

function drawMatrix() {
  const { nodes, shards } = state.cluster;
  const head = shards.map((shard) => make("th", { scope: "col" }, shardName(shard.id)));
  const row = (node) => make("tr", { class: node.state },
    make("th", { scope: "row" }, detailsLink(node), node.state === "up" ? null : ` ${STATE_MARKS[node.state] ?? "?"} ${node.state}`),
    ...shards.map((shard) => matrixCell(node, shard)));
  return [make("table", { class: "matrix" },
    make("thead", null, make("tr", null, make("th", { scope: "col" }, "node"), ...head)),
    make("tbody", null, ...nodes.map(row)))];
}

function matrixCell(node, shard) {
  const role = shard.replicas.find((replica) => replica.node === node.name)?.role;
  const isLeader = shard.leader === node.name;
  const mark = isLeader ? "L" : { voter: "●", learner: "○" }[role] ?? "";
  const words = isLeader ? "leader" : role ?? "no replica";
  return make("td", { class: isLeader ? "mark leader" : "mark", "data-shard": shard.id, title: `${shardName(shard.id)} on ${node.name}: ${words}` }, mark);
}

function openShards(id) {
  if (id !== "") state.shard = Number(id);
  if (state.cluster) showShards();
}

function selectShard(id) {
  state.shard = id;
  showShard();
}

/** Shows the selected shard, and marks it in the bar and the table. */
function showShard() {
  const shard = state.cluster.shards.find(({ id }) => id === state.shard);
  if (!shard) return;
  for (const element of document.querySelectorAll("[data-shard]")) {
    const isChosen = Number(element.dataset.shard) === shard.id;
    element.classList.toggle("chosen", isChosen);
    if (element.hasAttribute("tabindex")) element.setAttribute("tabindex", isChosen ? 0 : -1);
  }
  byId("shard-number").value = shard.id;
  draw("shard", [shard, state.cluster.nodes.map((node) => node.state)], drawShard);
}

function drawShard([shard]) {
  const stateOf = (name) => state.cluster.nodes.find((node) => node.name === name)?.state ?? "not a member";
  const replica = ({ node, role }) =>
    `${node}: ${node === shard.leader ? "leader" : role}${stateOf(node) === "up" ? "" : `, ${stateOf(node)}`}`;
  const rows = [
    ["slots", `${shard.slots[0]} to ${shard.slots[1]}`],
    ["data", formatBytes(shard.bytes)],
    ["load", known(shard.load, (load) => `${formatRate(load)} requests/s; a write counts as four`)],
    ["leader", shard.leader === null ? "none: it does not serve requests" : `${shard.leader}, term ${shard.term}`],
    ["replicas", make("ul", null, ...shard.replicas.map((each) => make("li", null, replica(each))))],
    ["scrub", formatScrub(shard.scrub)],
  ];
  return terms(rows);
}

const SCRUB_WORDS = {
  agreed: "all replicas agreed",
  incomplete: "a replica did not take part",
  differed: "a replica differed and is being replaced",
  undecided: "the replicas differ and no majority agrees, so writes are refused",
};

function formatScrub(scrub) {
  if (scrub === null) return "unknown to this node";
  const { last, running } = scrub;
  const now = running ? `in progress, ${formatBytes(running.bytes_done)} of ${formatBytes(running.bytes_total)}; ` : "";
  if (last === null) return `${now}no scrub has finished under the current leader`;
  return `${now}${SCRUB_WORDS[last.result] ?? last.result} (of ${last.copies}, ${new Date(last.at_ms).toLocaleString()})`;
}

function listenToShards() {
  const idOf = (event) => event.target.closest("[data-shard]")?.dataset.shard;
  for (const name of ["pointerover", "focusin", "click"]) {
    const choose = (event) => idOf(event) !== undefined && selectShard(Number(idOf(event)));
    byId("slots").addEventListener(name, choose);
    if (name !== "focusin") byId("matrix").addEventListener(name, choose);
  }
  byId("slots").addEventListener("keydown", moveSelection);
  byId("shard-number").addEventListener("input", (event) => selectShard(Number(event.target.value)));
  // Not while the pointer moves, because browsers limit the rate of changes to the address.
  const keepAddress = () => history.replaceState(null, "", `#shards/${state.shard}`);
  byId("slots").addEventListener("click", keepAddress);
  byId("slots").addEventListener("keyup", keepAddress);
  byId("shard-number").addEventListener("input", keepAddress);
}

function moveSelection(event) {
  const step = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
  if (step === undefined || !state.cluster) return;
  event.preventDefault();
  const ids = state.cluster.shards.map((shard) => shard.id);
  selectShard(ids.at((ids.indexOf(state.shard) + step) % ids.length));
  byId("slots").querySelector(`[data-shard="${state.shard}"]`)?.focus();
}

// ---------------------------------------------------------------- view: shards, moves

function drawMoves([moves, migrations, rebalancing]) {
  const notes = [
    rebalancing.paused ? "Rebalancing is paused. To resume it: `flotilla cluster rebalance resume`" : null,
    rebalancing.throttled
      ? `Each node sends moving replicas at ${formatBytes(rebalancing.bytes_per_second)}/s. To change it: \`flotilla cluster rebalance limit\``
      : null,
  ];
  const items = [...migrations.map(migrationItem), ...moves.map(moveItem)];
  const none = state.cluster.authoritative ? "None." : "None known to this node.";
  return [
    ...notes.filter(Boolean).map((note) => make("p", { class: "warn" }, ...withCode(note))),
    items.length === 0 ? make("p", { class: "muted" }, none) : make("ul", { class: "moves" }, ...items),
  ];
}

function moveItem(move) {
  const way = [move.from ? `from ${move.from}` : null, move.to ? `to ${move.to}` : null].filter(Boolean).join(" ");
  return progressItem(`${shardName(move.shard)} ${way}: ${move.phase}`, move);
}

const migrationName = ({ slots, source, target }) => `slots ${slots[0]}–${slots[1]} from ${shardName(source)} to ${shardName(target)}`;

function migrationItem(migration) {
  const phase = migration.waits_for === null ? migration.phase : `waits for ${migration.waits_for}`;
  return progressItem(`${migrationName(migration)} (${migration.rule}): ${phase}`, migration);
}

function progressItem(words, { bytes_done: done, bytes_total: total, eta_ms: eta }) {
  if (done === null) return make("li", null, make("span", null, words), total > 0 ? make("span", { class: "muted" }, formatBytes(total)) : null);
  const left = eta === null ? "" : `, about ${formatTime(eta)} left`;
  return make("li", null,
    make("span", null, words),
    make("progress", { max: Math.max(total, 1), value: total > 0 ? done : 1, "aria-label": words }),
    make("span", { class: "muted" }, `${formatBytes(done)} of ${formatBytes(total)}${left}`));
}

// ---------------------------------------------------------------- view: nodes

const swatch = (node) => make("span", { class: `swatch ${colorOf(node.name)}`, "aria-hidden": "true" });

const detailsLink = (node) => make("a", { href: `#nodes/${encodeURIComponent(node.name)}`, "data-name": node.name }, node.name);

const rolesOf = ({ name }) => [state.here === name && "this node", state.cluster.control.leader === name && "control leader"].filter(Boolean);

/** A link to the dashboard that another node serves. */
function nodeLink(node, anchor = "") {
  if (node.http === null) return "no HTTP address";
  return make("a", { href: `${location.protocol}//${node.http}/${anchor}`, "data-name": node.name }, node.http);
}

function openNode(name) {
  state.node = name || null;
  if (state.cluster) showNode();
}

function showNode() {
  const { nodes, shards } = state.cluster;
  const name = state.node ?? state.here;
  const node = nodes.find((each) => each.name === name);
  const tab = (each) =>
    fill(detailsLink(each), { class: each.state, "aria-current": each === node }, [" ", make("span", { class: "state" }, formatState(each))]);
  draw("node-tabs", [name, nodes.map((each) => [each.name, each.state])], () => nodes.map(tab));
  byId("node-title").textContent = node ? `Node ${name}` : `The cluster has no node ${name}`;
  byId("node-details").hidden = !node;
  if (!node) return;
  draw("node-facts", [node, rolesOf(node), state.disk], () => terms(nodeFacts(node)));
  draw("node-traffic", state.traffic.get(name) ?? [], drawTraffic);
  const roleIn = (shard) => (shard.leader === name ? "leader" : shard.replicas.find((replica) => replica.node === name)?.role);
  draw("node-shards", shards.filter(roleIn).map((shard) => [shard.id, roleIn(shard)]), drawReplicas);
  byId("own-details").hidden = name !== state.here;
  byId("other-details").hidden = name === state.here;
  draw("other-details", [name, node.http], () => ["Its own dashboard shows its memory, its scripts and the size of its disk: ", nodeLink(node, "#nodes")]);
}

function nodeFacts(node) {
  const { figures, verdict } = node;
  const isHere = node.name === state.here;
  const facts = [
    ["state", [formatState(node), ...rolesOf(node)].join(" · ")],
    ["gives up leaderships", node.unfit],
    ["verdict", verdict && `${verdict.kind}: ${verdict.cause}; ${verdict.detail}`],
    ["HTTP", nodeLink(node)],
    ["Redis", node.resp],
    ["Sentinel", node.sentinel],
    ["zone", node.zone],
    ["version", figures?.version],
    ["memory", known(figures?.memory_bytes, formatBytes)],
    ["free disk", formatFreeDisk(node) + (isHere && state.disk ? ` of ${formatBytes(state.disk.total)}` : "")],
    ["data", known(isKnownHere(node) ? node.bytes : null, formatBytes)],
  ];
  return facts.filter(([, value]) => value);
}

function drawReplicas(replicas) {
  const item = ([id, role]) => make("li", { class: role }, make("a", { href: `#shards/${id}`, "data-name": id }, shardName(id)), ` ${role}`);
  return replicas.length > 0 ? replicas.map(item) : [make("li", null, "none")];
}

const CALL_RATES = {
  "calls/s": "calls_total",
  "scripts/s": "scripts_total",
  "commits/s": "call_commits_total",
  "conflicts/s": "call_conflicts_total",
  "slow runs/s": "call_slow_runs_total",
  "refused/s": "calls_refused_total",
};

function showCalls(text) {
  const lines = [...text.matchAll(/^flotilla_((?:call|script)\w+) (\d+)$/gm)];
  const now = { at: performance.now(), ...Object.fromEntries(lines.map(([, name, value]) => [name, Number(value)])) };
  const before = state.calls;
  state.calls = now;
  // A restart resets the counters.
  const rate = (name) => (now[name] >= before?.[name] ? (1000 * (now[name] - before[name])) / (now.at - before.at) : null);
  const figures = [...Object.entries(CALL_RATES).map(([label, name]) => [label, rate(name)]), ["waiting", now.calls_waiting]];
  const figure = ([label, value]) => make("div", null, make("dt", null, label), make("dd", null, known(value, (number) => formatRate(number).replace(/\.0$/, ""))));
  draw("calls", figures, () => figures.map(figure));
}

function showMemory(text) {
  const lines = [...text.matchAll(/^flotilla_memory_(\w+)(?:\{part="(\w+)"\})? (\d+)$/gm)];
  const valueOf = (name, part) => Number(lines.find((line) => line[1] === name && line[2] === part)?.[3] ?? 0);
  const parts = lines.filter(([, name]) => name === "share_bytes")
    .map(([, , part, share]) => ({ part, share: Number(share), used: valueOf("bytes", part) }));
  draw("memory", { heap: valueOf("heap_bytes"), budget: valueOf("budget_bytes"), limit: valueOf("limit_bytes"), parts }, drawMemory);
}

function drawMemory({ heap, budget, limit, parts }) {
  const summary = `Its heap takes ${formatBytes(heap)} of a budget of ${formatBytes(budget)}. Its machine or container has ${formatBytes(limit)}.`;
  const bar = ({ part, used, share }) => make("label", null, part.replaceAll("_", " "),
    make("span", { class: "muted" }, `${formatBytes(used)} of ${formatBytes(share)}`),
    make("progress", { value: used, max: share }));
  return [make("p", null, summary), make("div", { class: "memory" }, ...parts.map(bar))];
}

// ---------------------------------------------------------------- addresses

/** Each view gets the rest of its path and its parameters: `#VIEW/REST?PARAMETERS`. */
const VIEWS = { overview: () => {}, data: openData, changes: () => {}, shards: openShards, nodes: openNode };

/** Shows the view of the address. The id of a heading, such as `#keys-title`, opens the view that contains it. */
function route() {
  const [, name, rest = "", query = ""] = location.hash.match(/^#?([^/?]*)(?:\/([^?]*))?(?:\?(.*))?$/s);
  const heading = name.endsWith("-title") ? byId(name) : null;
  const view = Object.hasOwn(VIEWS, name) ? name : heading?.closest("[data-view]")?.dataset.view ?? "overview";
  for (const section of document.querySelectorAll("[data-view]")) section.hidden = section.dataset.view !== view;
  for (const link of byId("views").children) link.setAttribute("aria-current", link.hash === `#${view}` ? "page" : "false");
  VIEWS[view](decoded(rest), new URLSearchParams(query));
  if (heading) heading.scrollIntoView({ block: "nearest" });
  else scrollTo(0, 0);
}

/** A malformed escape stays as it is. */
function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

// ---------------------------------------------------------------- login

function listenToLogin() {
  byId("login-form").addEventListener("submit", (event) => {
    event.preventDefault();
    sessionStorage.setItem(TOKEN, byId("token").value.trim());
    location.reload();
  });
  byId("logout").addEventListener("click", () => {
    sessionStorage.removeItem(TOKEN);
    location.reload();
  });
  // A link cannot send the token.
  const hasToken = sessionStorage.getItem(TOKEN) !== null;
  byId("raw-links").hidden = hasToken;
  byId("logout").hidden = !hasToken;
}

listenToLogin();
listenToShards();
listenToKeys();
listenToDatabase();
listenToScans();
listenToIndexes();
listenToWatches();
addEventListener("hashchange", route);
route();
repeat(pollCluster);
repeat(pollCounts);
