// The loads of BullMQ for `round-trips`. The argument is the prefix. Adds a backlog, and waits for
// the end of its input. Then prints the jobs per second of each load.

import { once } from "node:events";
import { Queue, Worker } from "bullmq";

const BACKLOG = 1800;
const BATCH = 100;
const WARM_UP_JOBS_PER_WORKER = 2;
const prefix = process.argv[2];
const servers = process.env.REDIS_URL.split(",").map((url) => ({ prefix, connection: { url } }));
// The clock of this process is not slowed, so its periodic work would run too often.
const options = { autorun: false, skipStalledCheck: true, skipLockRenewal: true };

function fail(error) {
  console.error(error);
  process.exit(1);
}

/** Jobs end in batches, so the mean time between the jobs of a worker is steadier than a count. */
async function measure({ workerCount, jobs, work = async () => {} }) {
  const workers = Array.from({ length: workerCount }, (_, number) => {
    const worker = new Worker("jobs", work, { ...servers[number % servers.length], ...options });
    return worker.on("error", fail).on("failed", (_, error) => fail(error));
  });
  await Promise.all(workers.map((worker) => worker.waitUntilReady()));
  let warmWorkers = 0;
  let counted = 0;
  let totalMs = 0;
  const meanMs = await new Promise((resolve) => {
    for (const worker of workers) {
      const times = [];
      worker.on("completed", () => {
        times.push(Date.now());
        if (warmWorkers === workerCount) {
          totalMs += times.at(-1) - times.at(-2);
          if (++counted === jobs) resolve(totalMs / jobs);
        }
        if (times.length === WARM_UP_JOBS_PER_WORKER) warmWorkers++;
      });
      worker.run().catch(fail);
    }
  });
  console.log(String((workerCount * 1000) / meanMs));
  await Promise.all(workers.map((worker) => worker.close()));
}

async function reportProgress(job) {
  if (job.id % 10 === 0) await job.updateProgress(50);
}

const queue = new Queue("jobs", servers[0]);
for (let added = 0; added < BACKLOG; added += BATCH) {
  await queue.addBulk(Array(BATCH).fill({ name: "job", opts: { removeOnComplete: true } }));
}
console.log("ready");
await once(process.stdin.resume(), "end");
await measure({ workerCount: 1, jobs: 12 });
await measure({ workerCount: 10, jobs: 60 });
await measure({ workerCount: 100, jobs: 500 });
await measure({ workerCount: 10, jobs: 80, work: reportProgress });
process.exit();
