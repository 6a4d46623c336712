// The load of BullMQ for `compare-types`: a producer and a worker on each server. The arguments are
// the prefix, the duration in ms, and the number of unfinished jobs. Prints [jobs, seconds].

import { Queue, Worker } from "bullmq";

const [prefix, durationMs, unfinished] = process.argv.slice(2);
const servers = process.env.REDIS_URL.split(",").map((url) => ({ prefix, connection: { url } }));
const concurrency = Math.ceil(unfinished / servers.length);
const queues = servers.map((options) => new Queue("rate", options));
const workers = servers.map((options) => {
  return new Worker("rate", async () => {}, { ...options, concurrency });
});
const onCompleted = [];
for (const worker of workers) {
  worker.on("completed", (job) => onCompleted[job.data.client]());
  worker.on("error", (error) => {
    console.error(error);
    process.exit(1);
  });
}
await Promise.all([...queues, ...workers].map((client) => client.waitUntilReady()));

const began = Date.now();
let jobs = 0;
async function produce(client) {
  while (Date.now() - began < Number(durationMs)) {
    const completed = new Promise((resolve) => (onCompleted[client] = resolve));
    await queues[client % queues.length].add("job", { client }, { removeOnComplete: true });
    await completed;
    jobs++;
  }
}
await Promise.all(Array.from({ length: Number(unfinished) }, (_, client) => produce(client)));
console.log(JSON.stringify([jobs, (Date.now() - began) / 1000]));
process.exit();
