// The overview: counts, traffic, the table of nodes, the databases and the last backup.

import { drawTraffic, ratesOfAll } from "./charts.js";
import { draw, headCells, make, showMessage, tile } from "./elements.js";
import { UNKNOWN, count, formatBytes, formatLatency, formatNumber, formatRate, formatTime, known, sum } from "./format.js";
import { colorOf, detailsLink, formatFreeDisk, formatState, rolesOf } from "./nodes.js";
import { POLL_MS, requestJson } from "./requests.js";
import { dataBytesOf, nodeTime, state } from "./state.js";

/** @import { Archive, Cluster, ClusterNode, Rates, Stats } from "./api.js" */

const COUNT_LABELS = { keys: "keys", connected_clients: "Redis clients", blocked_clients: "blocked clients" };
/** Each count asks all shards and all nodes. */
const COUNTS_POLL_MS = 3000;
const NODE_HEADS = ["node", "state", "reads/s", "writes/s", "errors/s", "p99", "memory", "free disk", "data", "replicas", "leaders", "zone", "version"];

/** @param {Cluster} cluster */
export function showOverview(cluster) {
  const ifReported = (/** @type {number} */ number) => (cluster.authoritative ? formatNumber(number) : UNKNOWN);
  const planned = cluster.shards_planned === cluster.shards.length ? "" : ` → ${formatNumber(cluster.shards_planned)}`;
  const totals = [
    [planned ? "shards → planned" : "shards", "#shards", formatNumber(cluster.shards.length) + planned],
    ["moves", "#moves-title", ifReported(cluster.moves.length + cluster.migrations.length)],
    ["indexes", `#data?db=${cluster.indexes[0]?.db ?? state.readable.databases[0] ?? 0}`, ifReported(cluster.indexes.length)],
  ];
  draw("totals", totals, () => totals.map(([label, href, text]) => tile(label, make("a", { href }, text))));
  showClusterTraffic();
  draw("nodes", [cluster, state.disk], () => [nodeTable(cluster)]);
  showMessage("backup", formatBackup(cluster));
}

export const showClusterTraffic = () => draw("traffic", state.clusterTraffic, () => drawTraffic(state.clusterTraffic));

/** Updates the counts of the cluster. Returns the time until the next update. */
export async function pollCounts() {
  // The poll of the cluster reports failures, and asks for a token.
  if (state.databaseKeys === undefined || state.failures > 0) return POLL_MS;
  /** @type {Partial<Stats>} */
  const { counts = {} } = await requestJson("v1/stats?counts=true").catch(() => ({}));
  // Only readers of all keys get this count, but every user sees those of the databases on the same page.
  counts.keys ??= state.databaseKeys;
  draw("counts", counts, () => Object.entries(COUNT_LABELS).map(([name, label]) => tile(label, known(counts[name], formatNumber))));
  return COUNTS_POLL_MS;
}

const numberCell = (/** @type {string} */ text) => make("td", { class: "number" }, text);

/** @param {Rates | null} rates */
const rateCells = (rates) => [
  numberCell(known(rates?.reads, formatRate)),
  numberCell(known(rates?.writes, formatRate)),
  make("td", { class: rates?.errors ? "number bad" : "number" }, known(rates?.errors, formatRate)),
  numberCell(known(rates?.p99_us, formatLatency)),
];

/** @param {Cluster} cluster */
function nodeTable(cluster) {
  const versions = new Set(cluster.nodes.map((node) => node.figures?.version).filter(Boolean));
  const row = (/** @type {ClusterNode} */ node) =>
    make("tr", { class: `node ${node.state}` },
      make("th", { scope: "row" },
        make("span", { class: `swatch ${colorOf(node.name, cluster)}`, "aria-hidden": "true" }),
        detailsLink(node), " ", make("span", { class: "muted" }, rolesOf(node, cluster).join(" · ")),
        node.verdict ? make("span", { class: "tag" }, `${node.verdict.kind}: ${node.verdict.cause}`) : null),
      make("td", { class: "state" }, formatState(node)),
      ...rateCells(node.figures),
      ...[known(node.figures?.memory_bytes, formatBytes), formatFreeDisk(node), known(dataBytesOf(node, cluster), formatBytes)].map(numberCell),
      ...[node.replicas, node.leaders].map(formatNumber).map(numberCell),
      make("td", { class: "zone" }, node.zone),
      make("td", { class: versions.size > 1 ? "warn" : "" }, known(node.figures?.version, String)));
  return make("table", { class: "nodes" },
    make("thead", null, make("tr", null, ...headCells(NODE_HEADS))),
    make("tbody", null, ...cluster.nodes.map(row), totalRow(cluster)));
}

/** The sum of the nodes that report, or their worst value. The data is known only if that of each node is. @param {Cluster} cluster */
function totalRow(cluster) {
  const { nodes } = cluster;
  const figures = nodes.map((node) => node.figures).filter((own) => own !== null);
  const free = figures.map((own) => own.disk_free_bytes).filter((bytes) => bytes !== null);
  const data = nodes.map((node) => dataBytesOf(node, cluster)).filter((bytes) => bytes !== null);
  const texts = [
    figures.length > 0 ? formatBytes(sum(figures.map((own) => own.memory_bytes))) : UNKNOWN,
    free.length > 0 ? `lowest ${formatBytes(Math.min(...free))}` : UNKNOWN,
    data.length === nodes.length ? formatBytes(sum(data)) : UNKNOWN,
    formatNumber(sum(nodes.map((node) => node.replicas))),
    formatNumber(sum(nodes.map((node) => node.leaders))),
  ];
  return make("tr", { class: "total" },
    make("th", { scope: "row" }, "all"), make("td"), ...rateCells(ratesOfAll(nodes)), ...texts.map(numberCell), make("td"), make("td"));
}

/** @param {string} metrics */
export function showDatabases(metrics) {
  /** @type {Record<string, Record<string, number>>} */
  const databases = {};
  for (const [, name, db, value] of metrics.matchAll(/^flotilla_database_(\w+)\{db="(\d+)"\} (\d+)$/gm)) {
    (databases[db] ??= {})[name] = Number(value);
  }
  const entries = Object.entries(databases);
  state.databaseKeys = entries.length > 0 ? sum(entries.map(([, one]) => one.keys)) : null;
  state.fullDatabases = entries.filter(([, one]) => !one.is_cache && one.max_bytes > 0 && one.bytes >= one.max_bytes).map(([db]) => db);
  draw("databases", entries, () => (entries.length > 0 ? entries.map(databaseTile) : [tile("with keys or a limit", UNKNOWN)]));
}

/** @param {[string, Record<string, number>]} database */
function databaseTile([db, one]) {
  const evicted = one.is_cache ? `, ${formatNumber(one.evicted_keys_total)} evicted` : "";
  const label = `${one.is_cache ? "cache" : "database"} ${db}: ${count(one.keys, "key")}${evicted}`;
  const size = formatBytes(one.bytes) + (one.max_bytes > 0 ? ` of ${formatBytes(one.max_bytes)}` : "");
  const isFull = state.fullDatabases.includes(db);
  return tile(make("a", { href: `#data?db=${db}` }, label), isFull ? make("span", { class: "warn" }, `${size}, full`) : size);
}

/** @param {Cluster} cluster */
function formatBackup({ last_backup_ms: last, continuous_backup: continuous, standby, archives }) {
  const age = (/** @type {number} */ ms) => `${formatTime(Math.max(0, nodeTime() - ms))} ago`;
  const describe = (/** @type {Archive} */ { role, name, point_ms: point }) =>
    `${role === "standby" ? "Standby" : "Continuous backup"}: ${point ? `last point ${age(point)}` : "no point yet"}${name ? ` (${name})` : ""}`;
  if (archives.length > 0) return archives.map(describe).join("; ");
  if (standby) return describe({ ...standby, role: "standby" });
  if (continuous) return describe(continuous);
  return `Last backup: ${last ? age(last) : "none"}`;
}
