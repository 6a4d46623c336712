// BullMQ removes a backlog, for `backlogs`. The arguments are the case and the number of jobs.

import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";

const KEPT = 100;
const BATCH = 500;
const COPY_JOB = `
  local prefix, state = ARGV[1], ARGV[2]
  local fields = redis.call('HGETALL', prefix .. 1)
  local finished = redis.call('HGET', prefix .. 1, 'finishedOn')
  local last = redis.call('INCRBY', prefix .. 'id', ARGV[3])
  for id = last - ARGV[3] + 1, last do
    redis.call('HSET', prefix .. id, unpack(fields))
    if finished then redis.call('ZADD', prefix .. state, finished - id, id)
    else redis.call('LPUSH', prefix .. state, id) end
  end`;

const name = process.argv[2];
const jobs = Number(process.argv[3]);
const urls = process.env.REDIS_URL.split(",");
const redis = new Redis(urls[0]);
const queue = new Queue(name, { connection: { url: urls[0] } });
const prefix = `bull:${name}:`;

function fail(error) {
  console.error(error.message);
  process.exit(1);
}

function add() {
  return queue.add("mail", { to: "user@example.com", text: "a".repeat(100) });
}

function startWorker(options) {
  const worker = new Worker(name, async () => "sent", {
    connection: { url: urls.at(-1) },
    ...options,
  });
  return worker.on("error", fail).on("failed", (_, error) => fail(error));
}

// BullMQ creates the first job. Copying it takes far less time than running thousands.
async function fill(state) {
  await add();
  if (state === "completed") {
    const worker = startWorker();
    await once(worker, "completed");
    await worker.close();
  }
  for (let count = 1; count < jobs; count += BATCH) {
    await redis.eval(COPY_JOB, 1, prefix + state, prefix, state, Math.min(BATCH, jobs - count));
  }
  assert.equal(await queue.getJobCountByTypes(state), jobs);
}

// The first job that completes removes the backlog, while a producer writes to the same keys.
async function retention() {
  let added = 0;
  let completed = 0;
  const worker = startWorker({ removeOnComplete: { count: KEPT } });
  worker.on("completed", () => completed++);
  while (completed < 10) {
    await add();
    added++;
    await setTimeout(20);
  }
  while (completed < added) {
    await once(worker, "completed");
  }
  await worker.close();
  assert.equal(completed, added);
  assert.equal(await queue.getFailedCount(), 0);
  assert.equal(await queue.getCompletedCount(), KEPT);
}

async function clean() {
  assert.equal((await queue.clean(0, 0)).length, jobs);
  assert.equal(await queue.getCompletedCount(), 0);
}

async function drain() {
  await queue.drain();
  assert.equal(await queue.getWaitingCount(), 0);
}

process.on("uncaughtException", fail);
await fill(name === "drain" ? "wait" : "completed");
const began = Date.now();
await { retention, clean, drain }[name]();
assert.equal(await redis.exists(prefix + jobs), 0);
console.log(`${jobs} jobs in ${Date.now() - began} ms`);
process.exit();
