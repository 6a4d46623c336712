// One limit of rate-limiter-flexible, shared by ioredis (RESP2) and node-redis (RESP3).

import assert from "node:assert/strict";
import Redis from "ioredis";
import { RateLimiterRedis, RateLimiterRes } from "rate-limiter-flexible";
import { createClient } from "redis";

const url = process.env.REDIS_URL;
const limiters = [
  { storeClient: new Redis(url) },
  { storeClient: new Redis(url) },
  { storeClient: await createClient({ url }).connect(), useRedisPackage: true },
].map((client) => new RateLimiterRedis({ ...client, points: 25, duration: 3600 }));

const requests = Array.from({ length: 60 }, (_, number) => limiters[number % 3].consume("user"));
const refused = (await Promise.allSettled(requests)).filter((result) => result.reason);
for (const { reason } of refused) assert.ok(reason instanceof RateLimiterRes, reason);
assert.equal(refused.length, 35);
for (const limiter of limiters) {
  assert.ok(await limiter.delete("user"));
  await limiter.penalty("user", 5);
  await limiter.reward("user", 2);
  assert.equal((await limiter.get("user")).remainingPoints, 22);
  await limiter.block("user", 600);
  await assert.rejects(limiter.consume("user"), (refusal) => refusal.msBeforeNext > 500_000);
}
console.log("concurrent requests, penalties and blocks, with ioredis and node-redis");
process.exit();
