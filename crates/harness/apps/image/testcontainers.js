// The Redis module of Testcontainers, unchanged, with the image in the first argument.

import assert from "node:assert/strict";
import { RedisContainer } from "@testcontainers/redis";
import { createClient } from "redis";

await using container = await new RedisContainer(process.argv[2]).withPassword("secret").start();

const client = await createClient({ url: container.getConnectionUrl() }).connect();
await client.set("greeting", "hello");
await client.close();
assert.equal(await container.executeCliCmd("get", ["greeting"]), "hello\n");

const socket = { host: container.getHost(), port: container.getPort() };
const stranger = createClient({ socket: { ...socket, reconnectStrategy: false } });
await assert.rejects(async () => {
  await stranger.connect();
  await stranger.get("greeting");
}, /NOAUTH/);
if (stranger.isOpen) stranger.destroy();
console.log("works with a password");
