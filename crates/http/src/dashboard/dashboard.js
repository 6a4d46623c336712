// The dashboard of one node. It requests everything from this node, which asks the others.
// Responses are inserted as text, never as HTML, because keys can contain anything.
// This file opens the view of the address, and keeps the cluster up to date. Each view has a module.

import { listenToChanges, openChanges } from "./modules/changes.js";
import { addTraffic } from "./modules/charts.js";
import { listenToData, openData } from "./modules/data.js";
import { all, byId } from "./modules/elements.js";
import { showFailure, showHealth } from "./modules/health.js";
import { showIndexStatus } from "./modules/indexes.js";
import { showTtl } from "./modules/key-form.js";
import { listenToLogin, loadRights } from "./modules/login.js";
import { showMoves } from "./modules/moves.js";
import { openNode, showNode, showOwnMetrics } from "./modules/nodes.js";
import { pollCounts, showClusterTraffic, showDatabases, showOverview } from "./modules/overview.js";
import { POLL_MS, failureOf, request, requestJson } from "./modules/requests.js";
import { listenToShards, openShards, showShards } from "./modules/shards.js";
import { state } from "./modules/state.js";

/** @import { Cluster, Stats } from "./modules/api.js" */

const BACKOFF_MS_MAX = 15_000;

/**
 * Each view gets the rest of its path and its parameters: `#VIEW/REST?PARAMETERS`.
 * @type {Record<string, (rest: string, query: URLSearchParams) => void>}
 */
const VIEWS = { overview: () => {}, data: openData, changes: openChanges, shards: openShards, nodes: openNode };

/** Shows the view of the address. The id of a heading, such as `#keys-title`, opens the view that contains it. */
function route() {
  const [, name = "", rest = "", query = ""] = location.hash.match(/^#?([^/?]*)(?:\/([^?]*))?(?:\?(.*))?$/s) ?? [];
  const heading = name.endsWith("-title") ? document.getElementById(name) : null;
  const view = Object.hasOwn(VIEWS, name) ? name : (heading?.closest("[data-view]")?.getAttribute("data-view") ?? "overview");
  for (const section of all("[data-view]")) section.hidden = section.dataset.view !== view;
  for (const link of byId("views").children) link.ariaCurrent = link.getAttribute("href") === `#${view}` ? "page" : "false";
  scrollTo(0, 0);
  VIEWS[view](decoded(rest), new URLSearchParams(query));
  heading?.scrollIntoView({ block: "nearest" });
}

/** A malformed escape stays as it is. @param {string} text */
function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** Updates the state of the cluster. Returns the time until the next update. */
async function pollCluster() {
  try {
    if (state.here === null) await loadOwnTraffic();
    /** @type {Cluster} */
    const cluster = await requestJson("v1/cluster");
    Object.assign(state, { cluster, answeredAt: new Date(), failures: 0 });
    addTraffic(cluster.nodes);
    for (const show of [showHealth, showOverview, showShards, showMoves, showNode]) show(cluster);
    showTtl();
    showIndexStatus();
    const metrics = await (await request("metrics")).text();
    showOwnMetrics(metrics);
    showDatabases(metrics);
  } catch (error) {
    const failure = failureOf(error);
    state.failures += 1;
    if (failure.status !== 401) showFailure(failure);
    if (state.cluster !== null) {
      addTraffic(state.cluster.nodes.map(({ name }) => ({ name, figures: null })));
      showClusterTraffic();
      showNode(state.cluster);
    }
  }
  return Math.min(POLL_MS * 2 ** state.failures, BACKOFF_MS_MAX);
}

/** This node also knows its traffic of the time before the page was opened. */
async function loadOwnTraffic() {
  /** @type {Stats} */
  const { node, samples } = await requestJson("v1/stats");
  state.traffic.set(node, samples);
  state.clockOffsetMs = (samples.at(-1)?.at_ms ?? Date.now()) - Date.now();
  state.here = node;
}

/**
 * Calls `poll` again after the time that it returns. Pauses while the page is hidden.
 * @param {() => Promise<number>} poll
 */
async function repeat(poll) {
  for (;;) {
    const pause = await poll();
    await new Promise((resolve) => setTimeout(resolve, pause));
    while (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
  }
}

listenToLogin();
listenToShards();
listenToData();
listenToChanges();
await loadRights();
addEventListener("hashchange", route);
route();
repeat(pollCluster);
repeat(pollCounts);
