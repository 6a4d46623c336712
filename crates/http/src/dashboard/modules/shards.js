// The shards: the bar of their slots, the details of one, and their replicas by node.

import { bytesOf, formatValue } from "./bytes.js";
import { all, byId, draw, headCells, make, selectById, terms } from "./elements.js";
import { UNKNOWN, count, formatBytes, formatRate, known, shardName } from "./format.js";
import { migrationName } from "./moves.js";
import { colorOf, detailsLink, formatState } from "./nodes.js";
import { state } from "./state.js";

/** @import { Cluster, ClusterNode, HotSlot, Scrub, Shard } from "./api.js" */

const SLOTS = 16_384;
/** @type {Record<string, string>} */
const SCRUB_WORDS = {
  agreed: "all replicas agreed",
  incomplete: "a replica did not take part",
  differed: "a replica differed and is being replaced",
  undecided: "the replicas differ and no majority agrees, so writes are refused",
};
/** @type {Record<string, string>} */
const ROLE_MARKS = { leader: "L", voter: "●", learner: "○" };
/** @type {Record<string, number>} */
const KEY_STEPS = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 };

/** As the address has it. Empty for the first shard. */
let selectedId = "";

/** @param {string} id */
export function openShards(id) {
  selectedId = id.replace(/^s(?=\d)/, "");
  if (state.cluster) showShards(state.cluster);
}

/** @param {Cluster} cluster */
export function showShards(cluster) {
  const { nodes, shards, migrations, hot_slots: hotSlots } = cluster;
  const ids = shards.map((shard) => shard.id);
  draw("shard-number", ids, () => ids.map((id) => make("option", { value: id }, shardName(id))));
  const leaders = [nodes.map((node) => node.name), shards.map((shard) => shard.leader)];
  const ranges = [...shards, ...migrations].map((each) => each.slots);
  draw("slots", [leaders, ids, ranges, hotSlots.map((hot) => hot.slot)], () => drawSlots(cluster));
  draw("hot-slots", hotSlots, () => hotSlots.map(hotSlotItem));
  draw("legend", [leaders, migrations.length], () => drawLegend(cluster));
  draw("matrix", [leaders, ids, nodes.map((node) => node.state), shards.map((shard) => shard.replicas)], () => [matrix(cluster)]);
  showSelected(cluster);
}

/** @param {Cluster} cluster */
function drawLegend(cluster) {
  const led = (/** @type {string | null} */ name) => cluster.shards.filter((shard) => shard.leader === name).length;
  const items = cluster.nodes.filter(({ name }) => led(name)).map(({ name }) => [colorOf(name, cluster), `${name} leads ${led(name)}`]);
  if (led(null) > 0) items.push(["leaderless", `no leader: ${led(null)}`]);
  if (cluster.migrations.length > 0) items.push(["migrating", `${count(cluster.migrations.length, "migration")} to another shard`]);
  return items.map(([color, text]) => make("li", null, make("span", { class: `swatch ${color}` }), ` ${text}`));
}

/** @param {Cluster} cluster */
function drawSlots(cluster) {
  const segment = (/** @type {Shard} */ { id, leader }) =>
    make("div", {
      class: leader === null ? "leaderless" : colorOf(leader, cluster),
      role: "button",
      tabindex: -1,
      "data-shard": id,
      "aria-label": `shard ${id}, ${leader === null ? "no leader" : `led by ${leader}`}`,
    }, make("span", null, shardName(id)));
  return [
    ...cluster.shards.map((shard) => atSlots(shard.slots, segment(shard))),
    ...cluster.migrations.map((migration) => atSlots(migration.slots, make("span", { class: "migrating", title: migrationName(migration) }))),
    ...cluster.hot_slots.map(({ slot }) => atSlots([slot, slot], make("span", { class: "hot", "aria-hidden": "true" }, "▼"))),
  ];
}

/**
 * Positions an element in the bar of all slots.
 * @param {[number, number]} slots
 * @param {HTMLElement} element
 */
function atSlots([first, last], element) {
  element.style.left = `${(100 * first) / SLOTS}%`;
  element.style.width = `${(100 * (last + 1 - first)) / SLOTS}%`;
  return element;
}

/** @param {HotSlot} hot */
function hotSlotItem({ slot, shard, by, percent, hottest_keys: keys = [] }) {
  const items = keys.map((key) =>
    make("li", null, `${key.percent}% of its load${key.db === 0 ? "" : `, in database ${key.db}`}: `,
      make("code", null, formatValue(bytesOf(key, "key")) + (key.truncated ? " …" : ""))));
  return make("li", null, `▼ Hot slot ${slot} has ${percent}% of the ${by} of ${shardName(shard)} and cannot be split. Use more keys or hash tags.`,
    items.length > 0 ? make("ul", null, ...items) : null);
}

/** @param {Cluster} cluster */
function matrix({ nodes, shards }) {
  const row = (/** @type {ClusterNode} */ node) =>
    make("tr", { class: node.state },
      make("th", { scope: "row" }, detailsLink(node), node.state === "up" ? null : ` ${formatState(node)}`),
      ...shards.map((shard) => matrixCell(node, shard)));
  return make("table", { class: "matrix" },
    make("thead", null, make("tr", null, ...headCells(["node", ...shards.map((shard) => shardName(shard.id))]))),
    make("tbody", null, ...nodes.map(row)));
}

/**
 * @param {ClusterNode} node
 * @param {Shard} shard
 */
function matrixCell({ name }, shard) {
  const role = shard.leader === name ? "leader" : (shard.replicas.find((replica) => replica.node === name)?.role ?? "no replica");
  const attributes = { class: role === "leader" ? "mark leader" : "mark", "data-shard": shard.id, title: `${shardName(shard.id)} on ${name}: ${role}` };
  return make("td", attributes, ROLE_MARKS[role] ?? "");
}

/** @param {Cluster} cluster */
const selectedOf = ({ shards }) => shards.find(({ id }) => selectedId === "" || String(id) === selectedId);

/** Shows the selected shard, and marks it in the bar and the table. @param {Cluster} cluster */
function showSelected(cluster) {
  const shard = selectedOf(cluster);
  const focusable = String((shard ?? cluster.shards[0])?.id);
  for (const element of all("[data-shard]")) {
    element.classList.toggle("chosen", element.dataset.shard === String(shard?.id));
    if (element.hasAttribute("tabindex")) element.tabIndex = element.dataset.shard === focusable ? 0 : -1;
  }
  selectById("shard-number").value = String(shard?.id);
  const absent = `The cluster has no shard s${selectedId}. It may have merged with another one.`;
  draw("shard", [shard ?? absent, cluster.nodes.map((node) => node.state)], () => (shard ? factsOf(shard, cluster) : terms([["not found", absent]])));
}

/**
 * @param {Shard} shard
 * @param {Cluster} cluster
 */
function factsOf(shard, { nodes }) {
  const replicas = shard.replicas.map(({ node, role }) => {
    const nodeState = nodes.find(({ name }) => name === node)?.state ?? "not a member";
    return make("li", null, `${node}: ${node === shard.leader ? "leader" : role}${nodeState === "up" ? "" : `, ${nodeState}`}`);
  });
  return terms([
    ["slots", `${shard.slots[0]} to ${shard.slots[1]}`],
    ["data", shard.scrub === null ? UNKNOWN : formatBytes(shard.bytes)],
    ["load", known(shard.load, (load) => `${formatRate(load)} requests/s; a write counts as four`)],
    ["leader", shard.leader === null ? "none: it does not serve requests" : `${shard.leader}, term ${shard.term}`],
    ["replicas", make("ul", null, ...replicas)],
    ["scrub", known(shard.scrub, formatScrub)],
  ]);
}

/** @param {Scrub} scrub */
function formatScrub({ last, running }) {
  const now = running ? `in progress, ${formatBytes(running.bytes_done)} of ${formatBytes(running.bytes_total)}; ` : "";
  if (last === null) return `${now}no scrub has finished under the current leader`;
  return `${now}${SCRUB_WORDS[last.result] ?? last.result} (of ${last.copies}, ${new Date(last.at_ms).toLocaleString()})`;
}

/** @param {string} id */
function select(id) {
  selectedId = id;
  history.replaceState(null, "", `#shards/${id}`);
  if (state.cluster) showSelected(state.cluster);
}

export function listenToShards() {
  for (const id of ["slots", "matrix"]) {
    byId(id).addEventListener("click", ({ target }) => {
      const shard = target instanceof Element ? target.closest("[data-shard]")?.getAttribute("data-shard") : null;
      if (shard) select(shard);
    });
  }
  byId("slots").addEventListener("keydown", moveSelection);
  byId("shard-number").addEventListener("input", () => select(selectById("shard-number").value));
}

/** @param {KeyboardEvent} event */
function moveSelection(event) {
  const [step, cluster] = [KEY_STEPS[event.key], state.cluster];
  if (step === undefined || !cluster) return;
  event.preventDefault();
  const { shards } = cluster;
  const at = shards.findIndex((shard) => shard === selectedOf(cluster));
  select(String(shards.at((at + step) % shards.length)?.id));
  all(".chosen", byId("slots"))[0]?.focus();
}
