// A producer and workers of BullMQ for `job-queues`. The argument is the pause between jobs, in ms.

import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import { logError, produce } from "./producer.js";

const connection = { url: process.env.REDIS_URL };
const queue = new Queue("jobs", { connection }).on("error", logError);
// A job whose worker got no reply has stalled. By default, its second stall fails it.
const options = { lockDuration: 5000, stalledInterval: 2500, maxStalledCount: 100 };
async function work(job) {
  while (existsSync(`${process.env.RUN_DIRECTORY}/hold`)) await sleep(20);
  console.log(`completed ${job.data.number}`);
}
for (let worker = 0; worker < 2; worker++) {
  new Worker("jobs", work, { ...options, connection, concurrency: 2 }).on("error", logError);
}

await produce((number) =>
  queue.add("job", { number }, { delay: number % 10 === 0 ? 500 : 0, removeOnComplete: 1000 }),
);
