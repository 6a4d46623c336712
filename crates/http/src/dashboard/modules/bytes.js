// Converts between bytes and text, and makes any bytes readable.

/** @import { Bytes } from "./api.js" */

export const encoder = new TextEncoder();
// Keeps a byte order mark, so that the text has exactly the same bytes.
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const segmenter = new Intl.Segmenter();

/** No character that people see as one has more code units. */
const GRAPHEME_UNITS_MAX = 32;

/** Null unless the bytes are UTF-8. @param {Bytes} bytes */
export function textOf(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/** Like `textOf`, but also null for a number such as `00 00 00 2a`. @param {Bytes} bytes */
export function plainTextOf(bytes) {
  const text = textOf(bytes);
  return text === null || /[^\P{Cc}\t\n\r]/u.test(text) ? null : text;
}

export const hexOf = (/** @type {Bytes} */ bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** @param {string} hex */
export function bytesOfHex(hex) {
  const digits = hex.replaceAll(/\s/g, "");
  if (/[^0-9a-f]/i.test(digits) || digits.length % 2) throw new Error("invalid hex: expected pairs of 0 to 9 and a to f");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

export const bytesOfBase64 = (/** @type {string} */ text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0));

export const base64Of = (/** @type {Bytes} */ bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/**
 * Whether an object of a response has a member, as text or in base64.
 * @param {object} item
 * @param {string} name
 */
export const hasBytes = (item, name) => name in item || `${name}_b64` in item;

/**
 * @param {object} item
 * @param {string} name
 */
export const bytesOf = (item, name) => (name in item ? encoder.encode(Reflect.get(item, name)) : bytesOfBase64(Reflect.get(item, `${name}_b64`)));

/**
 * The start of a text, which never ends within an emoji or before an accent.
 * @param {string} text
 * @param {number} lengthMax
 */
export function startOf(text, lengthMax) {
  if (text.length <= lengthMax) return text;
  const cut = segmenter.segment(text.slice(0, lengthMax + GRAPHEME_UNITS_MAX)).containing(lengthMax)?.index;
  return text.slice(0, cut || lengthMax).toWellFormed();
}

/** @type {Record<string, string>} */
const SHORT_ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** The invisible characters that belong to an emoji or a word come first, and then all others. */
const INVISIBLE = /(?<=[^\p{ASCII}\p{C}\s])(?:\u200c|\u200d)(?=[^\p{ASCII}\p{C}\s])|\u{1f3f4}[\u{e0020}-\u{e007f}]{1,8}|([\p{C}\u2028\u2029])/gu;

/** @param {string} text */
export const escapeText = (text) =>
  text.replace(INVISIBLE, (whole, other) => (other ? (SHORT_ESCAPES[other] ?? `\\u{${other.codePointAt(0).toString(16)}}`) : whole));

/** @param {string} text */
export function formatText(text, lengthMax = 200) {
  return escapeText(startOf(text, lengthMax)) + (text.length > lengthMax ? " …" : "");
}

/** Text with escapes for its invisible characters. Other bytes become ASCII with `\xff`. @param {Bytes} bytes */
export function formatValue(bytes, lengthMax = 200) {
  const text = plainTextOf(bytes);
  if (text !== null) return formatText(text, lengthMax);
  return Array.from(bytes.subarray(0, lengthMax), formatByte).join("") + (bytes.length > lengthMax ? " …" : "");
}

/** @param {number} byte */
const formatByte = (byte) => (byte > 31 && byte < 127 && byte !== 92 ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, "0")}`);
