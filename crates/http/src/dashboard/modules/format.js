// Numbers, sizes and times as text. A figure that is unknown is a dash.

import { nodeTime } from "./state.js";

export const UNKNOWN = "–";

/**
 * @template T
 * @param {T | null | undefined} value
 * @param {(value: T) => string} format
 */
export const known = (value, format) => (value === undefined || value === null ? UNKNOWN : format(value));

/** @param {number} bytes */
export function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  while (bytes >= 1024 && units.length > 1) {
    bytes /= 1024;
    units.shift();
  }
  return `${bytes >= 100 || Number.isInteger(bytes) ? Math.round(bytes) : bytes.toFixed(1)} ${units[0]}`;
}

/** @param {number} ms */
export function formatTime(ms) {
  const seconds = Math.round(ms / 1000);
  if (seconds < 120) return `${seconds} s`;
  if (seconds >= 2 * 86_400) return `${Math.floor(seconds / 86_400)} days`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

/** The time until a key or a field expires. @param {number} atMs */
export const formatTtl = (atMs) => formatTime(Math.max(0, atMs - nodeTime()));

/** @param {number} micros */
export function formatLatency(micros) {
  if (micros < 1000) return `${micros} µs`;
  return micros < 1_000_000 ? `${+(micros / 1000).toPrecision(2)} ms` : `${+(micros / 1_000_000).toPrecision(2)} s`;
}

export const formatNumber = (/** @type {number} */ number) => number.toLocaleString("en");

/** @param {number} rate */
export const formatRate = (rate) => (rate < 10 && !Number.isInteger(rate) ? rate.toFixed(1) : formatNumber(Math.round(rate)));

/**
 * @param {number} number
 * @param {string} word
 */
export const count = (number, word) => `${formatNumber(number)} ${word}${number === 1 ? "" : "s"}`;

export const sum = (/** @type {number[]} */ values) => values.reduce((total, value) => total + value, 0);

export const shardName = (/** @type {number | null} */ id) => (id === null ? "control group" : `s${id}`);

export const typeName = (/** @type {string | undefined} */ type) => (type === "zset" ? "sorted set" : (type ?? "string"));

export const isCollection = (/** @type {string | null | undefined} */ type) => Boolean(type) && type !== "json";

/** @param {{ type?: string, length?: number }} collection */
export const formatCollection = ({ type, length }) => `${typeName(type)} of ${known(length, (items) => count(items, "item"))}`;
