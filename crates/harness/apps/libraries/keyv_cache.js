// Keyv with two namespaces.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { createKeyv } from "@keyv/redis";

const open = (namespace) => createKeyv(process.env.REDIS_URL, { namespace, throwOnErrors: true });
const users = open("users");
const carts = open("carts");

const entries = Array.from({ length: 30 }, (_, id) => ({ key: `u${id}`, value: { id } }));
const keys = entries.map((entry) => entry.key);
await users.setMany(entries);
assert.deepEqual(await users.getMany(keys), entries.map((entry) => entry.value));
const found = new Set();
for await (const [key] of users.iterator()) found.add(key);
assert.deepEqual(found, new Set(keys));
assert.ok(await carts.set("brief", 1, 100));
while (await carts.store.has("brief")) await sleep(50);
await carts.set("u1", ["tea"]);
await users.clear();
assert.equal(await users.get("u1"), undefined);
assert.deepEqual(await carts.get("u1"), ["tea"]);
console.log("many keys, iteration, expiry, clearing one namespace");
process.exit();
