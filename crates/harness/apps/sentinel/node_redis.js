// node-redis with a list as its queue. It sends the Sentinels the password of Redis.

import { setTimeout as sleep } from "node:timers/promises";
import { createSentinel } from "redis";
import { logError, produce } from "../queues/producer.js";
import { TIMEOUT_MS, ca, name, password, sentinels } from "./settings.js";

const timeouts = { connectTimeout: TIMEOUT_MS, socketTimeout: TIMEOUT_MS };
/** @type {import("redis").RedisSentinelOptions["nodeClientOptions"]} */
const options = {
  password,
  socket: ca ? { ...timeouts, tls: true, ca } : timeouts,
  // An idle connection must not time out.
  pingInterval: TIMEOUT_MS / 4,
};
const client = createSentinel({
  name,
  sentinelRootNodes: sentinels,
  sentinelClientOptions: options,
  nodeClientOptions: { password, socket: ca && { tls: true, ca } },
});
await client.on("error", logError).connect();

/** A job stays in the list until it is complete. */
async function work() {
  for (const job of await client.lRange("node-redis", 0, -1)) {
    console.log(`completed ${job}`);
    await client.lRem("node-redis", 0, job);
  }
}

produce((number) => client.rPush("node-redis", String(number)));
for (;;) {
  await work().catch(logError);
  await sleep(200);
}
