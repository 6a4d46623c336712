// A producer and workers of BullMQ for `job-queues`. The argument is the pause between jobs, in ms.

import { Queue, Worker } from "bullmq";
import { complete, logError, produce } from "./producer.js";

const connection = { url: process.env.REDIS_URL };
const queue = new Queue("jobs", { connection }).on("error", logError);
// A job whose worker got no reply has stalled. By default, its second stall fails it.
const options = { lockDuration: 5000, stalledInterval: 2500, maxStalledCount: 100 };
const work = (job) => complete(job.data.number);
for (let worker = 0; worker < 2; worker++) {
  new Worker("jobs", work, { ...options, connection, concurrency: 2 }).on("error", logError);
}

await produce((number) =>
  queue.add("job", { number }, { delay: number % 10 === 0 ? 500 : 0, removeOnComplete: 1000 }),
);
