// The moves, splits and merges that are in progress or planned.

import { draw, make, withCode } from "./elements.js";
import { count, formatBytes, formatTime, shardName } from "./format.js";

/** @import { Cluster, Migration, Move, Progress } from "./api.js" */

/** @param {Cluster} cluster */
export function showMoves({ moves, migrations, rebalancing, authoritative, shards, shards_planned: planned }) {
  const isPlanned = planned !== shards.length;
  const verb = migrations.length > 0 ? "are changing" : `wait to ${planned > shards.length ? "split" : "merge"}`;
  const notes = [
    isPlanned && `The shards ${verb}: ${count(shards.length, "shard")} now, ${planned} planned.`,
    rebalancing.paused && "Rebalancing is paused. To resume it: `flotilla cluster rebalance resume`",
    rebalancing.throttled &&
      `Each node sends moving replicas at ${formatBytes(rebalancing.bytes_per_second)}/s. To change it: \`flotilla cluster rebalance limit\``,
    !authoritative && "Unknown: this node cannot reach the leader of the control group.",
  ].filter((note) => note !== false);
  const items = () => [...migrations.map(migrationItem), ...moves.map(moveItem)];
  const isIdle = authoritative && !isPlanned && moves.length + migrations.length === 0;
  draw("moves", [notes, moves, migrations], () => [
    ...notes.map((note) => make("p", { class: "warn" }, ...withCode(note))),
    isIdle ? make("p", { class: "muted" }, "None.") : make("ul", { class: "moves" }, ...items()),
  ]);
}

/** @param {Move} move */
function moveItem(move) {
  const way = [move.from && `from ${move.from}`, move.to && `to ${move.to}`].filter(Boolean).join(" ");
  return progressItem(`${shardName(move.shard)} ${way}: ${move.phase}`, move);
}

/** @param {Migration} migration */
export const migrationName = ({ slots, source, target }) => `slots ${slots[0]}–${slots[1]} from ${shardName(source)} to ${shardName(target)}`;

/** @param {Migration} migration */
function migrationItem(migration) {
  const phase = migration.waits_for === null ? migration.phase : `waits for ${migration.waits_for}`;
  return progressItem(`${migrationName(migration)} (${migration.rule}): ${phase}`, migration);
}

/**
 * @param {string} words
 * @param {Progress} progress
 */
function progressItem(words, { bytes_done: done, bytes_total: total, eta_ms: eta }) {
  if (done === null) return make("li", null, make("span", null, words), total > 0 ? make("span", { class: "muted" }, formatBytes(total)) : null);
  const left = eta === null ? "" : `, about ${formatTime(eta)} left`;
  return make("li", null,
    make("span", null, words),
    make("progress", { max: Math.max(total, 1), value: total > 0 ? done : 1, "aria-label": words }),
    make("span", { class: "muted" }, `${formatBytes(done)} of ${formatBytes(total)}${left}`));
}
