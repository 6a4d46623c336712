// Adds jobs and reports them. The program's argument is the pause between jobs, in ms.

import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

/** @param {unknown} error */
export const logError = (error) => console.error(String(error));

/**
 * Waits while the harness holds the workers back.
 * @param {number} number
 */
export async function complete(number) {
  while (existsSync(`${process.env.RUN_DIRECTORY}/hold`)) await sleep(20);
  console.log(`completed ${number}`);
}

/**
 * Calls `add` with rising numbers until the input is closed.
 * @param {(number: number) => Promise<unknown>} add
 */
export async function produce(add) {
  process.stdin.resume();
  for (let number = 0; !process.stdin.readableEnded; number++) {
    await add(number).then(() => console.log(`acknowledged ${number}`), logError);
    await sleep(Number(process.argv[2]));
  }
  console.log("stopped");
}
