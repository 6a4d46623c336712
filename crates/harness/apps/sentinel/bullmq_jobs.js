// A producer and a worker of BullMQ, through ioredis. It sends the Sentinels no password.

import { Queue, Worker } from "bullmq";
import { complete, logError, produce } from "../queues/producer.js";
import { TIMEOUT_MS, ca, name, password, sentinels } from "./settings.js";

const tls = ca && { tls: { ca }, sentinelTLS: { ca }, enableTLSForSentinelMode: true };
const timeouts = { connectTimeout: TIMEOUT_MS, sentinelCommandTimeout: TIMEOUT_MS };
const connection = { name, sentinels, password, failoverDetector: true, ...timeouts, ...tls };

// ioredis subscribes again after a reconnect, and does not handle the failure of that command.
process.on("unhandledRejection", (error) => {
  if (!String(error).includes("Connection is closed")) throw error;
  logError(error);
});

/** @param {import("bullmq").Job<number>} job */
const work = (job) => complete(job.data);
// A job whose worker got no reply has stalled. By default, its second stall fails it.
const options = { lockDuration: 5000, stalledInterval: 2500, maxStalledCount: 100 };
new Worker("jobs", work, { ...options, connection }).on("error", logError);

const queue = new Queue("jobs", { connection }).on("error", logError);
await produce((number) => queue.add("job", number, { removeOnComplete: true }));
