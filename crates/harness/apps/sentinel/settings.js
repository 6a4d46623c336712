// The Sentinels and credentials that the run `sentinel` gives to its programs.

import { readFileSync } from "node:fs";

export const name = "mymaster";
export const sentinels = String(process.env.SENTINELS)
  .split(",")
  .map((address) => address.split(":"))
  .map(([host, port]) => ({ host, port: Number(port) }));
export const password = process.env.REDIS_PASSWORD;
export const ca = process.env.REDIS_CA ? readFileSync(process.env.REDIS_CA) : undefined;
/** Only a timeout shows that a node is frozen. */
export const TIMEOUT_MS = 2000;
