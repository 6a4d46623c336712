// Requests to the node that serves the page.

import { textOf } from "./bytes.js";
import { byId, dialogById } from "./elements.js";
import { state } from "./state.js";

/** @import { Bytes } from "./api.js" */

export const POLL_MS = 1000;
export const SEARCH_TIMEOUT_MS = 30_000;
const TIMEOUT_MS = 5000;
/** Its name in the storage of the browser's tab. */
export const TOKEN = "token";

export class Failure extends Error {
  /**
   * @param {string} message
   * @param {number} [status]
   * @param {string} [version] If a condition has failed, the present one of the key.
   */
  constructor(message, status, version) {
    super(message);
    this.status = status;
    this.version = version;
  }
}

/** @param {unknown} error */
export function failureOf(error) {
  return error instanceof Failure ? error : new Failure(error instanceof Error ? error.message : String(error));
}

/** @param {string} reason */
function askForToken(reason) {
  byId("login-error").textContent = sessionStorage.getItem(TOKEN) ? reason : "";
  if (!dialogById("login").open) dialogById("login").showModal();
}

/**
 * @param {string} url
 * @param {Omit<RequestInit, "headers"> & { headers?: Record<string, string> }} options
 */
export async function request(url, options = {}) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = { ...options.headers, ...(token ? { authorization: `Bearer ${token}` } : {}) };
  const response = await fetch(url, { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS), ...options, headers }).catch(() => {
    throw new Failure("the node does not answer");
  });
  if (response.ok) return response;
  // A proxy's errors are not JSON.
  const problem = await response.json().catch(() => ({}));
  if (response.status === 401) askForToken(problem.detail);
  throw new Failure(problem.detail ?? `status ${response.status}`, response.status, versionOf(response));
}

export const requestJson = async (/** @type {string} */ url) => (await request(url)).json();

/** Shorter than the browser's timeout, so that the node can report the cause. */
export const serverTimeout = (browserMs = TIMEOUT_MS) => `${state.cluster?.authoritative === false ? 1 : browserMs / 1000 - 1}s`;

/** A proxy that compresses may send `W/"116"` or `"116-gzip"` for `"116"`. @param {Response} response */
export const versionOf = (response) => response.headers.get("etag")?.match(/\d+/)?.[0] ?? "";

/** Returns a function that starts a turn. A turn returns whether it is still the last, so that late responses can be dropped. */
export function turns() {
  let last = 0;
  return () => {
    const own = ++last;
    return () => own === last;
  };
}

/**
 * Percent-encodes the name of a key or an index.
 * @param {Bytes} bytes
 * @param {string} noun
 */
export function pathSegment(bytes, noun) {
  const text = textOf(bytes);
  // Browsers treat these as directories, even if they are escaped.
  if (text === "." || text === "..") throw new Failure(`Browsers cannot request this ${noun}. Use the command line.`);
  // A proxy with a path prefix decodes the path and merges such parts: the request would reach another key.
  const parts = String.fromCharCode(...bytes).split("/");
  const isMerged = parts.some((part, at) => part === "." || part === ".." || (part === "" && at < parts.length - 1));
  if (location.pathname !== "/" && isMerged) {
    throw new Failure(`The proxy may change this ${noun}. Use the command line, or open the dashboard without a path prefix.`);
  }
  return Array.from(bytes, pathByte).join("");
}

/** @param {number} byte */
function pathByte(byte) {
  const character = String.fromCharCode(byte);
  return /[A-Za-z0-9_~.-]/.test(character) ? character : `%${byte.toString(16).padStart(2, "0")}`;
}
