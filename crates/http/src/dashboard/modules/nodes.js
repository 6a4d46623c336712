// The details of one node, and how other views name a node.

import { drawTraffic } from "./charts.js";
import { byId, draw, fill, make, showMessage, terms, tile } from "./elements.js";
import { formatBytes, formatRate, known, shardName } from "./format.js";
import { dataBytesOf, state } from "./state.js";

/** @import { Cluster, ClusterNode, Shard } from "./api.js" */
/** @import { Child } from "./elements.js" */

const COLORS = 8;
/** @type {Record<string, string>} */
const STATE_MARKS = { up: "✓", suspect: "?", down: "✕", joining: "…", draining: "↓", removed: "–" };
const CALL_RATES = {
  "calls/s": "calls_total",
  "scripts/s": "scripts_total",
  "commits/s": "call_commits_total",
  "conflicts/s": "call_conflicts_total",
  "slow runs/s": "call_slow_runs_total",
  "refused/s": "calls_refused_total",
};

/** Empty for the node that serves the page. */
let selectedName = "";
/** The counters of the executor in the last metrics, with their time. @type {Record<string, number>} */
let calls = {};

/**
 * The color depends on the position in the list of nodes. The name is always shown beside it.
 * @param {string} name
 * @param {Cluster} cluster
 */
export const colorOf = (name, { nodes }) => `color-${nodes.findIndex((node) => node.name === name) % COLORS}`;

export const formatState = (/** @type {ClusterNode} */ node) => `${STATE_MARKS[node.state] ?? "?"} ${node.state}`;

/** @param {ClusterNode} node */
export const detailsLink = (node) => make("a", { href: `#nodes/${encodeURIComponent(node.name)}`, "data-name": node.name }, node.name);

/**
 * @param {ClusterNode} node
 * @param {Cluster} cluster
 */
export const rolesOf = ({ name }, { control }) => [state.here === name && "this node", control.leader === name && "control leader"].filter(Boolean);

/** A link to the dashboard that another node serves. @param {ClusterNode} node */
export function nodeLink(node, anchor = "") {
  return node.http === null ? "no HTTP address" : make("a", { href: `${location.protocol}//${node.http}/${anchor}` }, node.http);
}

/** Other nodes do not report the size of their disks, so only this node gets a share. @param {ClusterNode} node */
export function formatFreeDisk({ name, figures }) {
  const share = name === state.here && state.disk ? ` (${Math.floor((100 * state.disk.free) / state.disk.total)}%)` : "";
  return known(figures?.disk_free_bytes, (bytes) => formatBytes(bytes) + share);
}

/** @param {string} name */
export function openNode(name) {
  selectedName = name;
  if (state.cluster) showNode(state.cluster);
}

/** @param {Cluster} cluster */
export function showNode(cluster) {
  const { nodes, shards } = cluster;
  const name = selectedName || state.here;
  const node = nodes.find((each) => each.name === name);
  const tab = (/** @type {ClusterNode} */ each) =>
    fill(detailsLink(each), { class: each.state, "aria-current": each === node }, [" ", make("span", { class: "state" }, formatState(each))]);
  draw("node-tabs", [name, nodes.map((each) => [each.name, each.state])], () => nodes.map(tab));
  showMessage("node-title", node ? `Node ${name}` : `The cluster has no node ${name}`, "");
  byId("node-details").hidden = !node;
  if (!node) return;
  draw("node-facts", [node, cluster.control, cluster.authoritative, state.disk], () => terms(factsOf(node, cluster)));
  const traffic = state.traffic.get(node.name) ?? [];
  draw("node-traffic", traffic, () => drawTraffic(traffic));
  const roleIn = (/** @type {Shard} */ shard) => (shard.leader === name ? "leader" : shard.replicas.find((replica) => replica.node === name)?.role);
  const replicas = shards.map((shard) => ({ id: shard.id, role: roleIn(shard) ?? "" })).filter(({ role }) => role);
  const item = (/** @type {{ id: number, role: string }} */ { id, role }) => make("li", { class: role }, make("a", { href: `#shards/${id}` }, shardName(id)), ` ${role}`);
  draw("node-shards", replicas, () => (replicas.length > 0 ? replicas.map(item) : [make("li", null, "none")]));
  byId("own-details").hidden = name !== state.here;
  byId("other-details").hidden = name === state.here;
  draw("other-details", node.http, () => ["Its own dashboard shows its memory, its scripts and the size of its disk: ", nodeLink(node, "#nodes")]);
}

/**
 * @param {ClusterNode} node
 * @param {Cluster} cluster
 */
function factsOf(node, cluster) {
  const { figures, verdict } = node;
  const diskSize = node.name === state.here && state.disk ? ` of ${formatBytes(state.disk.total)}` : "";
  /** @type {[string, Child][]} */
  const facts = [
    ["state", [formatState(node), ...rolesOf(node, cluster)].join(" · ")],
    ["gives up leaderships", node.unfit],
    ["verdict", verdict && `${verdict.kind}: ${verdict.cause}; ${verdict.detail}`],
    ["HTTP", nodeLink(node)],
    ["Redis", node.resp],
    ["Sentinel", node.sentinel],
    ["zone", node.zone],
    ["version", figures?.version ?? null],
    ["memory", known(figures?.memory_bytes, formatBytes)],
    ["free disk", formatFreeDisk(node) + diskSize],
    ["data", known(dataBytesOf(node, cluster), formatBytes)],
  ];
  return facts.filter(([, value]) => value);
}

/** Shows what only the node that serves the page tells. @param {string} metrics */
export function showOwnMetrics(metrics) {
  const lines = [...metrics.matchAll(/^flotilla_((?:call|script|memory|disk)\w+(?:\{part="\w+"\})?) (\d+)$/gm)];
  const values = Object.fromEntries(lines.map(([, name, value]) => [name, Number(value)]));
  state.disk = values.disk_total_bytes > 0 ? { free: values.disk_free_bytes, total: values.disk_total_bytes } : null;
  showCalls({ ...values, at: performance.now() });
  showMemory(values);
}

/** @param {Record<string, number>} now */
function showCalls(now) {
  const before = calls;
  calls = now;
  // A restart resets the counters.
  const rate = (/** @type {string} */ name) => (now[name] >= before[name] ? (1000 * (now[name] - before[name])) / (now.at - before.at) : null);
  const figures = Object.entries(CALL_RATES).map(([label, name]) => [label, known(rate(name), formatRate)]);
  figures.push(["waiting", known(now.calls_waiting, formatRate)]);
  draw("calls", figures, () => figures.map(([label, text]) => tile(label, text)));
}

/** @param {Record<string, number>} values */
function showMemory(values) {
  const [heap, budget, limit] = ["heap", "budget", "limit"].map((name) => known(values[`memory_${name}_bytes`], formatBytes));
  const names = Object.keys(values).flatMap((name) => name.match(/^memory_share_bytes\{part="(\w+)"/)?.[1] ?? []);
  const parts = names.map((name) => ({ name, used: values[`memory_bytes{part="${name}"}`] ?? 0, share: values[`memory_share_bytes{part="${name}"}`] }));
  draw("memory", [heap, budget, limit, parts], () => [
    make("p", null, `Its heap takes ${heap} of a budget of ${budget}. Its machine or container has ${limit}.`),
    make("div", { class: "memory" }, ...parts.map(({ name, used, share }) =>
      make("label", null, name.replaceAll("_", " "),
        make("span", { class: "muted" }, `${formatBytes(used)} of ${formatBytes(share)}`),
        make("progress", { value: used, max: share })))),
  ]);
}
