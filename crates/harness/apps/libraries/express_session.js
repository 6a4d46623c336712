// Sessions of Express in connect-redis. Two web servers share them.

import assert from "node:assert/strict";
import { once } from "node:events";
import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import { createClient } from "redis";

async function startSite() {
  const client = await createClient({ url: process.env.REDIS_URL }).connect();
  const store = new RedisStore({ client });
  const app = express();
  app.use(session({ store, secret: "test", resave: false, saveUninitialized: false }));
  app.get("/", (request, response) => {
    request.session.visits = (request.session.visits ?? 0) + 1;
    response.json(request.session.visits);
  });
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  return { store, url: `http://127.0.0.1:${server.address().port}` };
}

let cookie = "";
async function visit(site) {
  const response = await fetch(site.url, { headers: { cookie } });
  cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
  return response.json();
}

const sites = [await startSite(), await startSite()];
for (let visits = 1; visits <= 10; visits++) {
  assert.equal(await visit(sites[visits % 2]), visits);
}
assert.deepEqual((await sites[0].store.all()).map((stored) => stored.visits), [10]);
await sites[0].store.clear();
assert.equal(await visit(sites[1]), 1);
console.log("a session on two servers, listing, clearing");
process.exit();
