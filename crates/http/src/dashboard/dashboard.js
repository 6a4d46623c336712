"use strict";
// The dashboard of one node. It requests everything from this node, which asks the others.
// Responses are inserted as text (`append`, `textContent`), never as HTML, because keys can contain anything.

const POLL_MS = 1000;
const BACKOFF_MS_MAX = 15_000;
const TIMEOUT_MS = 5000;
const SLOTS = 16_384;
const COLORS = 8;
const CHART_MS = 300_000;
const CHART_GAP_MS = 10_000;
const ITEMS_PER_PAGE = 20;
const VALUE_BYTES_SHOWN_MAX = 1 << 20;
const COLLECTION_ITEMS_SHOWN = 100;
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
  sentinel: null, // the address of this node's Sentinel
  calls: null, // the counters of the executor, with their time
  shard: 0, // id of the selected shard
  traffic: new Map(), // the figures of the last five minutes by node name, with their time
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

// ---------------------------------------------------------------- formatting

function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB"];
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

const count = (number, word) => `${number} ${word}${number === 1 ? "" : "s"}`;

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

/** Updates the state of the cluster. Returns the time until the next update. */
async function pollCluster() {
  try {
    if (state.here === null) await loadOwnTraffic();
    state.cluster = await requestJson("v1/cluster");
    state.answeredAt = new Date();
    state.failures = 0;
    state.cluster.nodes.forEach(addTraffic);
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

const COUNT_LABELS = { keys: "keys", connected_clients: "Redis clients", blocked_clients: "blocked clients" };
/** Each count asks all shards and all nodes. */
const COUNTS_POLL_MS = 3000;

/** Updates the counts of the cluster. Returns the time until the next update. */
async function pollCounts() {
  // `pollCluster` reports failures, and asks for a token.
  if (state.here === null || state.failures > 0) return POLL_MS;
  const { counts } = await requestJson("v1/stats?counts=true").catch(() => ({ counts: {} }));
  const figure = ([name, label]) =>
    make("div", null, make("dt", null, label), make("dd", null, known(counts[name], (number) => number.toLocaleString("en"))));
  draw("counts", counts, () => Object.entries(COUNT_LABELS).map(figure));
  return COUNTS_POLL_MS;
}

async function loadMetrics() {
  const text = await (await request("metrics")).text();
  showMemory(text);
  showCalls(text);
  showDatabases(text);
  state.sentinel = text.match(/name="advertise-sentinel",value="([^"]*)"/)?.[1];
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
    return make("div", null, make("dt", null, label), make("dd", style, size));
  };
  const entries = Object.entries(databases);
  const isAtQuota = ([, one]) => !one.is_cache && one.max_bytes > 0 && one.bytes >= one.max_bytes;
  state.fullDatabases = entries.filter(isAtQuota).map(([db]) => db);
  const none = make("div", null, make("dt", null, "with keys or a limit"), make("dd", null, "–"));
  draw("databases", entries, () => (entries.length > 0 ? entries.map(figure) : [none]));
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

const NO_FIGURES = { reads: null, writes: null, errors: null, p50_us: null, p99_us: null };

function addTraffic({ name, figures }) {
  if (figures === null && !state.traffic.has(name)) return;
  const now = nodeTime();
  const samples = (state.traffic.get(name) ?? []).filter((sample) => now - sample.at_ms < CHART_MS);
  state.traffic.set(name, [...samples, { ...(figures ?? NO_FIGURES), at_ms: now }]);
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
  showHealth(cluster.health_report ?? cluster.health);
  draw("nodes", cluster, drawNodes);
  byId("backup").textContent = formatBackup(cluster);
  showTraffic();
  showShards();
  draw("moves", [cluster.moves, cluster.migrations, cluster.rebalancing], drawMoves);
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

function showOwnView() {
  const { cluster } = state;
  const note = byId("own-view");
  note.hidden = cluster.authoritative;
  if (!cluster.authoritative) {
    note.textContent =
      `${cluster.seen_by} cannot reach the leader of the control group. This is its local view. ` +
      "It has no bytes of other nodes, and no scrubs and moves of shards with other leaders.";
  }
}

const HEALTH_LEVELS = {
  ok: { look: "good", mark: "✓", name: "OK" },
  degraded: { look: "warn", mark: "!", name: "Degraded" },
  down: { look: "bad", mark: "✕", name: "Down" },
};

/** The parts of a message, with the commands between backticks as code. */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 === 1 ? make("code", null, part) : part));

function showHealth({ level, summary, problems: faults }) {
  const describeFull = (db) => `database ${db} has reached its quota, and refuses new data`;
  const problems = [...faults, ...state.fullDatabases.map(describeFull)];
  const { look, mark, name } = HEALTH_LEVELS[level];
  byId("health").className = `notice ${look}`;
  draw("health", [level, summary, problems], () => [
    make("p", null, make("b", { class: "mark", "aria-hidden": "true" }, mark), ...withCode(` ${name}: ${summary}`)),
    problems.length > 0 ? make("ul", null, ...problems.map((problem) => make("li", null, ...withCode(problem)))) : "",
  ]);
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
    for (const { name } of state.cluster.nodes) addTraffic({ name, figures: null });
    showTraffic();
  }
  // Screen readers announce each assignment.
  if (connection.textContent !== text) connection.textContent = text;
  document.title = "Flotilla: no response";
}

// ---------------------------------------------------------------- nodes

const STATE_MARKS = { up: "✓", suspect: "?", down: "✕", joining: "…", draining: "↓", removed: "–" };

function drawNodes({ nodes }) {
  const versions = new Set(nodes.map((node) => node.figures?.version).filter(Boolean));
  const heads = ["node", "state", "reads/s", "writes/s", "errors/s", "p99", "memory", "free disk", "data", "replicas", "leaders", "zone", "version"];
  const table = make("table", { class: "nodes" },
    make("thead", null, make("tr", null, ...heads.map((head) => make("th", { scope: "col" }, head)))),
    make("tbody", null, ...nodes.map((node) => nodeRow(node, versions.size > 1)), totalRow(nodes)));
  return [table];
}

const known = (value, format) => (value === undefined || value === null ? "–" : format(value));

function nodeRow(node, hasOtherVersions) {
  const { figures } = node;
  const number = (value, format = formatRate) => make("td", { class: "number" }, known(value, format));
  const redis = node.resp ? `Redis ${node.resp}` : null;
  const notes = [state.here === node.name ? "this node" : null, state.cluster.control.leader === node.name ? "control leader" : null];
  const sentinel = state.here === node.name && state.sentinel && `Sentinel ${state.sentinel}`;
  const lines = [nodeLink(node), redis, sentinel, notes.filter(Boolean).join(" · "), node.verdict && `${node.verdict.kind}: ${node.verdict.cause}`];
  return make("tr", { class: `node ${node.state}` },
    make("th", { scope: "row" },
      make("span", { class: `swatch ${colorOf(node.name)}`, "aria-hidden": "true" }), node.name, " ",
      ...lines.filter(Boolean).map((line) => make("span", { class: "muted" }, line))),
    make("td", { class: "state" }, `${STATE_MARKS[node.state] ?? "?"} ${node.state}`),
    number(figures?.reads), number(figures?.writes),
    make("td", { class: figures?.errors > 0 ? "number bad" : "number" }, known(figures?.errors, formatRate)),
    number(figures?.p99_us, formatLatency), number(figures?.memory_bytes, formatBytes), number(figures?.disk_free_bytes, formatBytes),
    number(isKnownHere(node) ? node.bytes : null, formatBytes), number(node.replicas, String), number(node.leaders, String),
    make("td", { class: "zone" }, node.zone),
    make("td", { class: hasOtherVersions ? "warn" : "" }, known(figures?.version, String)));
}

/** The sum of all nodes, or the worst value. */
function totalRow(nodes) {
  const all = (field) => nodes.map((node) => node.figures?.[field]).filter((value) => value !== undefined && value !== null);
  const sum = (values) => values.reduce((total, value) => total + value, 0);
  const cell = (text) => make("td", { class: "number" }, text);
  const worst = (values, choose, format) => (values.length > 0 ? format(choose(...values)) : "–");
  return make("tr", { class: "total" }, make("th", { scope: "row" }, "all"), make("td"),
    ...["reads", "writes", "errors"].map((field) => cell(formatRate(sum(all(field))))),
    cell(worst(all("p99_us"), Math.max, formatLatency)), cell(formatBytes(sum(all("memory_bytes")))),
    cell(worst(all("disk_free_bytes"), Math.min, formatBytes)), cell(formatBytes(sum(nodes.map((node) => node.bytes)))),
    cell(sum(nodes.map((node) => node.replicas))), cell(sum(nodes.map((node) => node.leaders))), make("td"), make("td"));
}

function drawMemory({ heap, budget, limit, parts }) {
  const summary = `Its heap takes ${formatBytes(heap)} of a budget of ${formatBytes(budget)}. Its machine or container has ${formatBytes(limit)}.`;
  const bar = ({ part, used, share }) => make("label", null, part.replaceAll("_", " "),
    make("span", { class: "muted" }, `${formatBytes(used)} of ${formatBytes(share)}`),
    make("progress", { value: used, max: share }));
  return [make("p", null, summary), make("div", { class: "memory" }, ...parts.map(bar))];
}

function nodeLink(node) {
  if (node.http === null) return "no HTTP address";
  return make("a", { href: `${location.protocol}//${node.http}/`, "data-name": node.name }, node.http);
}

// ---------------------------------------------------------------- shards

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
    make("th", { scope: "row" }, node.name, node.state === "up" ? null : ` ${STATE_MARKS[node.state] ?? "?"} ${node.state}`),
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
  return rows.flatMap(([name, value]) => [make("dt", null, name), make("dd", null, value)]);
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
}

function moveSelection(event) {
  const step = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
  if (step === undefined || !state.cluster) return;
  event.preventDefault();
  const ids = state.cluster.shards.map((shard) => shard.id);
  selectShard(ids.at((ids.indexOf(state.shard) + step) % ids.length));
  byId("slots").querySelector(`[data-shard="${state.shard}"]`)?.focus();
}

// ---------------------------------------------------------------- moves

function drawMoves([moves, migrations, rebalancing]) {
  const notes = [
    rebalancing.paused ? "Rebalancing is paused. To resume it: flotilla cluster rebalance resume" : null,
    rebalancing.throttled
      ? `Each node sends moving replicas at ${formatBytes(rebalancing.bytes_per_second)}/s. To change it: flotilla cluster rebalance limit`
      : null,
  ];
  const items = [...migrations.map(migrationItem), ...moves.map(moveItem)];
  const none = state.cluster.authoritative ? "None." : "None known to this node.";
  return [
    ...notes.filter(Boolean).map((note) => make("p", { class: "warn" }, note)),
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

// ---------------------------------------------------------------- traffic

function showTraffic() {
  const nodes = state.cluster.nodes.filter((node) => node.state !== "removed");
  const traffic = nodes.map((node) => [node.name, state.traffic.get(node.name) ?? []]);
  const points = traffic.flatMap(([, samples]) => samples);
  const rateMax = niceMax(Math.max(10, ...points.map((point) => Math.max(point.reads, point.writes, point.errors))));
  const decadeMax = Math.ceil(Math.log10(Math.max(10_000, ...points.map((point) => point.p99_us ?? 0))));
  draw("traffic", traffic, () => traffic.map(([name, samples]) => nodeTraffic(name, samples, rateMax, decadeMax)));
}

/** The next larger of 1, 2 or 5 times a power of ten. */
function niceMax(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value);
}

function nodeTraffic(name, points, rateMax, decadeMax) {
  const title = make("h3", null, make("span", { class: `swatch ${colorOf(name)}`, "aria-hidden": "true" }), name);
  if (points.length === 0) return make("div", { class: "traffic" }, title, make("p", { class: "muted" }, "unknown to this node"));
  const last = points.at(-1);
  const rates = `${formatRate(last.reads)} reads/s, ${formatRate(last.writes)} writes/s, ${formatRate(last.errors)} errors/s`;
  const times = `median ${formatLatency(last.p50_us)}, 99th percentile ${formatLatency(last.p99_us)}`;
  const caption = (words) => (last.reads === null ? "no current data" : words);
  return make("div", { class: "traffic" }, title, make("div", { class: "charts" },
    chart(caption(rates), points, ["reads", "writes", "errors"], linearScale(rateMax)),
    chart(caption(times), points, ["p50", "p99"], latencyScale(decadeMax))));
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

function chart(words, points, lines, scale) {
  const svg = makeSvg("svg", { viewBox: "0 0 300 100", preserveAspectRatio: "none", role: "img", "aria-label": words });
  svg.append(...scale.ticks.map(([place]) => makeSvg("line", { x1: 0, x2: 300, y1: 100 - 100 * place, y2: 100 - 100 * place })));
  svg.append(...lines.map((line) => makeSvg("path", { class: line, d: linePath(points, scale.field(line), scale.place) })));
  const labels = scale.ticks.map(([place, text]) => {
    const label = make("span", null, text);
    label.style.bottom = `${100 * place}%`;
    return label;
  });
  return make("figure", null,
    make("figcaption", null, words),
    make("div", { class: "plot" }, make("div", { class: "ticks", "aria-hidden": "true" }, ...labels), svg),
    make("p", { class: "times muted", "aria-hidden": "true" }, make("span", null, "5 min ago"), make("span", null, "now")));
}

/** A line with gaps where samples are missing or have no value. */
function linePath(points, field, place) {
  const end = nodeTime();
  let pen = "M";
  return points.map((point, at) => {
    if (at > 0 && point.at_ms - points[at - 1].at_ms > CHART_GAP_MS) pen = "M";
    const value = point[field];
    if (value === null) {
      pen = "M";
      return "";
    }
    const x = 300 * (1 - (end - point.at_ms) / CHART_MS);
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

/** An input field for bytes, as text or hex. */
class BytesField {
  constructor(id) {
    this.input = byId(id);
    this.form = byId(`${id}-form-of`);
    this.form.addEventListener("change", () => this.rewrite());
  }

  get bytes() {
    return this.form.value === "hex" ? bytesOfHex(this.input.value) : encoder.encode(this.input.value);
  }

  /** Uses hex if the field would change the text, such as its line ends. */
  set bytes(bytes) {
    const text = textOf(bytes);
    this.input.value = text ?? "";
    this.form.value = text !== null && this.input.value === text ? "text" : "hex";
    if (this.form.value === "hex") this.input.value = hexOf(bytes);
  }

  /** Converts the content after a change of the format. */
  rewrite() {
    if (this.form.value === "hex") {
      this.input.value = hexOf(encoder.encode(this.input.value));
      return;
    }
    try {
      this.bytes = bytesOfHex(this.input.value);
      if (this.form.value === "hex") throw new Failure("these bytes cannot be edited as text");
    } catch (failure) {
      this.form.value = "hex";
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

const escapedCharacter = (character) => `\\u{${character.codePointAt(0).toString(16)}}`;

// ---------------------------------------------------------------- keys

function showKeyResult(text, className = "") {
  byId("key-result").className = className;
  byId("key-result").textContent = text;
}

/** The percent-encoded path of a key, with the selected database. */
function keyPath(bytes) {
  if (bytes.length === 0) throw new Failure("Enter a key.");
  const text = textOf(bytes);
  // Browsers treat these as directories, even if they are escaped.
  if (text === "." || text === "..") throw new Failure("Browsers cannot request this key. Use the command line.");
  // A proxy with a path prefix decodes the path and merges such parts: the request would reach another key.
  const parts = String.fromCharCode(...bytes).split("/");
  const isMerged = (part, at) => part === "." || part === ".." || (part === "" && at < parts.length - 1);
  if (location.pathname !== "/" && parts.some(isMerged)) {
    throw new Failure("The proxy may change this key. Use the command line, or open the dashboard without a path prefix.");
  }
  return `v1/kv/${Array.from(bytes, pathByte).join("")}?db=${byId("database").value}`;
}

function pathByte(byte) {
  const character = String.fromCharCode(byte);
  return /[A-Za-z0-9_~.-]/.test(character) ? character : `%${byte.toString(16).padStart(2, "0")}`;
}

const versionOf = (response) => (response.headers.get("etag") ?? "").replaceAll('"', "");

/** The last key that was read or written, with its version; null if it did not exist. */
let lastKey = { path: null, version: null };

/** The condition that the key still has this version, or does not exist. */
function unchanged(version) {
  return version === null ? { "If-None-Match": "*" } : { "If-Match": `"${version}"` };
}

async function getKey(fields) {
  const key = fields.key.bytes;
  const path = keyPath(key);
  lastKey = { path, version: null };
  const response = await request(`${path}&limit=${COLLECTION_ITEMS_SHOWN}`);
  const type = response.headers.get("flotilla-type");
  if (isCollection(type)) return showCollection(fields, key, response);
  lastKey.isDocument = type === "json";
  allowEditing();
  const value = new Uint8Array(await response.arrayBuffer());
  lastKey.version = versionOf(response);
  const isShown = value.length <= VALUE_BYTES_SHOWN_MAX;
  fields.value.bytes = isShown ? value : new Uint8Array();
  // Otherwise, Put would write an empty value.
  byId("put").disabled = !isShown;
  const note = isShown ? (textOf(value) === null ? ", not UTF-8" : "") : ", too long to show";
  showKeyResult(`${formatValue(key)}: version ${versionOf(response)}, ${lastKey.isDocument ? "document of " : ""}${formatBytes(value.length)}${note}`, "good");
}

const isCollection = (type) => Boolean(type) && type !== "json";

const formatCollection = ({ type, length }) => `${type === "zset" ? "sorted set" : type} of ${count(length, "item")}`;

/** `lastKey` gets no version, so a later Put asks before it replaces the collection. */
async function showCollection(fields, key, response) {
  const page = await response.json();
  const items = page.items.slice(0, COLLECTION_ITEMS_SHOWN);
  lastKey = { path: null, version: null };
  fields.value.bytes = encoder.encode(items.map((item) => formatValue(encoder.encode(JSON.stringify(item)), 1000)).join("\n"));
  byId("value").readOnly = true;
  byId("put").disabled = true;
  const note = items.length < page.length ? `, the first ${items.length} are shown` : "";
  showKeyResult(`${formatValue(key)}: version ${versionOf(response)}, ${formatCollection(page)}${note}`, "good");
}

function allowEditing() {
  if (byId("value").readOnly) byId("value").value = "";
  byId("value").readOnly = false;
  byId("put").disabled = false;
}

/** Writes the value. If the key has changed since it was shown, the user must confirm. */
async function putKey(fields) {
  const key = fields.key.bytes;
  const path = keyPath(key);
  const body = fields.value.bytes;
  let wasShown = lastKey.path === path;
  let version = wasShown ? lastKey.version : null;
  const isDocument = wasShown && lastKey.isDocument;
  for (;;) {
    try {
      const response = await request(isDocument ? `${path}&type=json` : path, { method: "PUT", body, headers: unchanged(version) });
      lastKey = { path, version: versionOf(response), isDocument };
      showKeyResult(`${formatValue(key)}: ${response.status === 201 ? "created" : "replaced"}, version ${lastKey.version}`, "good");
      return;
    } catch (failure) {
      if (failure.status !== 412) throw failure;
      version = failure.version || null;
    }
    const change = version === null ? "it was deleted" : `it now has version ${version}`;
    const question = wasShown ? `${formatValue(key)} has changed: ${change}.` : `${formatValue(key)} exists already, with version ${version}.`;
    if (!(await confirmed(`${question} Write your value anyway?`, "Overwrite"))) {
      throw new Failure(`${question} Your value was not written. Copy it if you need it, then press Get to see the current one.`);
    }
    wasShown = true;
  }
}

async function deleteKey(fields) {
  const key = fields.key.bytes;
  const path = keyPath(key);
  if (!(await confirmed(`Delete ${formatValue(key)}?`, "Delete"))) return;
  const { deleted } = await (await request(path, { method: "DELETE" })).json();
  allowEditing();
  showKeyResult(`${formatValue(key)}: ${deleted ? "deleted" : "it did not exist"}`, "good");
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

function listenToKeys() {
  const fields = { key: new BytesField("key"), value: new BytesField("value") };
  const run = (action) => async (event) => {
    event.preventDefault();
    if (!byId("key-form").reportValidity()) return;
    showKeyResult("loading …", "muted");
    await action(fields).catch((failure) => showKeyResult(failure.message, "bad"));
    if (byId("key-result").textContent === "loading …") showKeyResult("");
  };
  byId("key-form").addEventListener("submit", run(getKey));
  byId("put").addEventListener("click", run(putKey));
  byId("delete").addEventListener("click", run(deleteKey));
  byId("key").addEventListener("input", allowEditing);
  byId("confirm-yes").addEventListener("click", () => byId("confirm").close("yes"));
  byId("confirm-no").addEventListener("click", () => byId("confirm").close());
  byId("item-rows").addEventListener("click", (event) => {
    const row = event.target.closest("[data-name]");
    if (!row) return;
    fields.key.bytes = scan.keys[Number(row.dataset.name)];
    run(getKey)(event);
  });
}

// ---------------------------------------------------------------- lists of keys

/** The current page: the cursors of this page and the ones before it, the cursor of the next page, and the keys. */
const scan = { prefix: "", cursors: [], next: null, keys: [] };

async function listPage(cursors) {
  const cursor = cursors.at(-1) ?? "";
  const query = new URLSearchParams({ db: byId("database").value, prefix: scan.prefix, limit: ITEMS_PER_PAGE, cursor });
  byId("scan-result").className = "muted";
  byId("scan-result").textContent = "loading …";
  try {
    const page = await requestJson(`v1/kv?${query}`);
    Object.assign(scan, { cursors, next: page.cursor });
    showItems(page.items);
  } catch (failure) {
    byId("scan-result").className = "bad";
    byId("scan-result").textContent = failure.message;
  }
}

const bytesOf = (item, name) => (item[name] === undefined ? bytesOfBase64(item[`${name}_b64`]) : encoder.encode(item[name]));

function showItems(items) {
  scan.keys = items.map((item) => bytesOf(item, "key"));
  byId("item-rows").replaceChildren(...items.map((item, at) => itemRow(at, scan.keys[at], item)));
  byId("items").hidden = items.length === 0;
  const page = scan.cursors.length + 1;
  const none = scan.prefix.endsWith("*") ? "no keys: a prefix is not a pattern, so try it without the *" : "no keys";
  byId("scan-result").textContent = items.length === 0 ? none : `page ${page}, ${count(items.length, "key")}${scan.next ? "" : ", the last page"}`;
  byId("page-back").disabled = scan.cursors.length === 0;
  byId("page-next").disabled = scan.next === null;
}

function itemRow(at, key, item) {
  const ttl = known(item.expires_at_ms, (ms) => formatTime(Math.max(0, ms - nodeTime())));
  const note = (bytes) => (textOf(bytes) === null ? make("span", { class: "tag" }, "not UTF-8") : null);
  const valueCell = (value) =>
    make("td", null, formatValue(value, textOf(value) === null ? 24 : 80), " ", make("span", { class: "size muted" }, formatBytes(value.length)), note(value));
  return make("tr", null,
    make("td", null, make("button", { type: "button", class: "link", "data-name": at }, formatValue(key)), note(key)),
    isCollection(item.type) ? make("td", { class: "muted" }, formatCollection(item)) : valueCell(bytesOf(item, "value")),
    make("td", { class: "number" }, ttl),
    make("td", { class: "number" }, String(item.version)));
}

function listenToDatabase() {
  byId("database").append(...Array.from({ length: DATABASES }, (_, number) => make("option", null, String(number))));
  byId("database").addEventListener("change", () => {
    allowEditing();
    showKeyResult("");
    // The rows of the previous database must not stay if the request fails.
    byId("items").hidden = true;
    listPage([]);
  });
}

function listenToScans() {
  byId("scan-form").addEventListener("submit", (event) => {
    event.preventDefault();
    scan.prefix = byId("prefix").value;
    listPage([]);
  });
  byId("page-next").addEventListener("click", () => listPage([...scan.cursors, scan.next]));
  byId("page-back").addEventListener("click", () => listPage(scan.cursors.slice(0, -1)));
}

// ---------------------------------------------------------------- live changes

/** Follows a prefix until the signal aborts. `EventSource` cannot send the token. */
async function watch(prefix, signal) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = token === null ? {} : { authorization: `Bearer ${token}` };
  const db = byId("database").value;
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
listenToWatches();
repeat(pollCluster);
repeat(pollCounts);
