// The bursts of BullMQ for `round-trips`. The arguments are their number for each count of workers,
// and C in ms. Adds the backlogs, and waits for the end of its input. Then prints the jobs per C at
// the start of each burst.

import { EventEmitter, once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const COUNTED_COMMITS = 50;
const JOBS_PER_WORKER = 20;
/** Longer than the life of a home. */
const QUIET_MS = 8000;
const [rounds, commitMs] = process.argv.slice(2).map(Number);
const servers = (process.env.REDIS_URL ?? "").split(",").map((url) => ({ connection: { url } }));
// The clock of this process is not slowed, so its periodic work would run too often.
const options = { skipStalledCheck: true, skipLockRenewal: true, lockDuration: 3_600_000 };

/** @param {unknown} error */
function fail(error) {
  console.error(error);
  process.exit(1);
}

/**
 * Each worker takes one job of a backlog, and holds it. Returns the function that lets all go on.
 * @param {string} name
 * @param {number} workerCount
 * @returns {Promise<() => Promise<void>>}
 */
async function prepare(name, workerCount) {
  const queue = new Queue(name, servers[0]);
  const job = { name: "job", opts: { removeOnComplete: true } };
  for (let added = 0; added < JOBS_PER_WORKER; added++) {
    await queue.addBulk(Array(workerCount).fill(job));
  }
  const events = new EventEmitter();
  const [held, released] = [once(events, "held"), once(events, "released")];
  let started = 0;
  let completed = 0;
  const work = async () => {
    if (++started === workerCount) events.emit("held");
    await released;
  };
  const workers = Array.from({ length: workerCount }, (_, number) => {
    const worker = new Worker(name, work, { ...servers[number % servers.length], ...options });
    return worker.on("error", fail).on("completed", () => completed++);
  });
  await held;
  return async () => {
    events.emit("released");
    await sleep(COUNTED_COMMITS * commitMs);
    console.log(String(completed / COUNTED_COMMITS));
    await Promise.all(workers.map((worker) => worker.close()));
  };
}

const bursts = [];
for (const workerCount of [10, 100]) {
  for (let round = 0; round < rounds; round++) {
    bursts.push(await prepare(`burst-${workerCount}-${round}`, workerCount));
  }
}
await sleep(QUIET_MS);
console.log("ready");
await once(process.stdin.resume(), "end");
for (const burst of bursts) await burst();
process.exit();
