// BullMQ, with and without a hash tag.

import assert from "node:assert/strict";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";

const TIMEOUT_MS = 60_000;

async function check(prefix) {
  const options = { prefix, connection: { url: process.env.REDIS_URL } };
  const queue = new Queue("jobs", options);
  const events = new QueueEvents("jobs", { ...options, lastEventId: "0" });
  const flows = new FlowProducer(options);
  const result = (job) => job.waitUntilFinished(events, TIMEOUT_MS);
  const square = (number, opts) => ({ name: "square", queueName: "jobs", data: { number }, opts });
  const order = [];
  const handlers = {
    square(job) {
      order.push(job.data.number);
      return job.data.number ** 2;
    },
    flaky(job) {
      if (job.attemptsMade < 2) throw new Error("planned");
      return job.attemptsMade;
    },
    sum: async (job) => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b),
  };

  const ranked = await queue.addBulk([3, 1, 2].map((priority) => square(priority, { priority })));
  const worker = new Worker("jobs", async (job) => handlers[job.name](job), options);
  for (const emitter of [queue, events, worker]) {
    emitter.on("error", (error) => {
      console.error(error);
      process.exit(1);
    });
  }
  assert.deepEqual(await Promise.all(ranked.map(result)), [9, 1, 4]);
  assert.deepEqual(order, [1, 2, 3]);

  worker.concurrency = 4;
  const delayed = await queue.add("square", { number: 7 }, { delay: 300 });
  assert.equal(await result(delayed), 49);
  assert.ok(Date.now() >= delayed.timestamp + 300);
  assert.equal(await result(await queue.add("flaky", {}, { attempts: 3, backoff: 50 })), 2);
  await assert.rejects(result(await queue.add("flaky", {})), /planned/);
  const children = Array.from({ length: 10 }, (_, number) => square(number));
  const flow = await flows.add({ name: "sum", queueName: "jobs", children });
  assert.equal(await result(flow.job), 285);

  await queue.pause();
  const once = square(5, { deduplication: { id: "once" } });
  const twins = await queue.addBulk([once, once]);
  assert.equal(twins[0].id, twins[1].id);
  await queue.resume();
  assert.equal(await result(twins[0]), 25);
  const counts = await queue.getJobCounts("completed", "failed", "active");
  assert.deepEqual(counts, { completed: 17, failed: 1, active: 0 });
  assert.equal(await queue.getWorkersCount(), 1);

  await Promise.all([worker.close(), events.close(), flows.close()]);
  await queue.obliterate();
  assert.equal(await queue.getJob(delayed.id), undefined);
  await queue.close();
}

await check("{bull}");
await check("bull");
console.log("priorities, delays, retries, flows, deduplication, events, the list of workers");
