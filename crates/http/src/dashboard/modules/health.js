// The header and the banners: who leads, how healthy the cluster is, and whether the node answers.

import { byId, draw, make, showMessage, withCode } from "./elements.js";
import { count } from "./format.js";
import { nodeLink } from "./nodes.js";
import { state } from "./state.js";

/** @import { Cluster } from "./api.js" */

const LEADERS_NAMED_MAX = 5;

const HEALTH_LEVELS = {
  ok: { look: "good", mark: "✓", name: "OK" },
  degraded: { look: "warn", mark: "!", name: "Degraded" },
  down: { look: "bad", mark: "✕", name: "Down" },
};

/** @param {Cluster} cluster */
export function showHealth(cluster) {
  byId("connection").hidden = true;
  draw("other-nodes", [], () => []);
  document.body.classList.remove("stale");
  showMessage("summary", summaryOf(cluster));
  byId("own-view").hidden = cluster.authoritative;
  const ownView = `${cluster.seen_by} cannot reach the leader of the control group. This is its local view. Other nodes' sizes, scrubs and moves are unknown.`;
  showMessage("own-view", cluster.authoritative ? "" : ownView, "notice warn");

  const { level, summary } = cluster.health;
  const problems = [...cluster.health.problems, ...state.fullDatabases.map((db) => `database ${db} has reached its quota, and refuses new data`)];
  const { look, mark, name } = HEALTH_LEVELS[level];
  byId("health").className = `notice ${look}`;
  draw("health", [level, summary, problems], () => [
    make("p", null, make("b", { class: "mark", "aria-hidden": "true" }, mark), ...withCode(` ${name}: ${summary}`)),
    problems.length > 0 ? make("ul", null, ...problems.map((problem) => make("li", null, ...withCode(problem)))) : null,
  ]);
  showMessage("status", `${mark} ${name}`, look);
  document.title = `Flotilla: ${name}`;
  announce([`${name}: ${summary}`, ...problems]);
}

/** @param {Cluster} cluster */
function summaryOf({ cluster_id: id, shards, compact, prefer_leaders: preferred }) {
  const leaders = shards.map((shard) => shard.leader).filter((leader) => leader !== null);
  const names = [...new Set(leaders)].sort();
  const leading = names.length > LEADERS_NAMED_MAX ? count(names.length, "node") : names.join(", ");
  const parts = [
    `${state.here} of cluster ${id.slice(0, 8)}`,
    leaders.length > 0 && `${count(leaders.length, "shard")} led by ${leading}`,
    leaders.length < shards.length && `${count(shards.length - leaders.length, "shard")} without a known leader`,
    compact && "compact",
    preferred.length > 0 && `leaders prefer ${preferred.join(", then ")}`,
  ];
  return parts.filter(Boolean).join(" · ");
}

let announced = "";

/** Announces the health to screen readers if it changes, apart from durations. @param {string[]} sentences */
function announce(sentences) {
  const text = sentences.join(". ").replaceAll("`", "");
  const lasting = text.replace(/ for \d+ (s|min|h|days)/g, "");
  if (lasting === announced) return;
  announced = lasting;
  byId("announcement").textContent = text;
}

/** @param {Error} failure */
export function showFailure(failure) {
  const since = state.answeredAt ? ` The data below is from ${state.answeredAt.toLocaleTimeString()}.` : "";
  const others = state.cluster?.nodes.filter((node) => node.name !== state.here && node.state === "up") ?? [];
  const text = `${state.here ?? location.host}: ${failure.message}. Check that its process runs, or open another node.${since} Retrying.`;
  byId("connection").hidden = false;
  showMessage("connection", text, "notice bad");
  draw("other-nodes", others, () => others.map((node) => make("li", null, node.name, " ", nodeLink(node))));
  document.body.classList.add("stale");
  showMessage("status", "✕ No response", "bad");
  document.title = "Flotilla: no response";
}
