// An input field for bytes. Its format is `text`, `crlf`, `hex` or `json`.

import { bytesOfHex, encoder, hexOf, plainTextOf, textOf } from "./bytes.js";
import { failureOf } from "./requests.js";

/** @import { Bytes } from "./api.js" */

export class BytesField {
  #input;
  #formats;
  /** That of the present content. It differs from the selected one until the content is converted. */
  #format;
  #report;

  /**
   * @param {HTMLInputElement | HTMLTextAreaElement} input
   * @param {HTMLSelectElement} formats
   * @param {(text: string, look: string) => void} report
   */
  constructor(input, formats, report) {
    this.#input = input;
    this.#formats = formats;
    this.#format = formats.value;
    this.#report = report;
    formats.addEventListener("change", () => this.#convert());
    input.addEventListener("paste", (event) => event instanceof ClipboardEvent && this.#paste(event));
  }

  get format() {
    return this.#formats.value;
  }

  /** Selects a format without converting the content. */
  set format(format) {
    this.#format = this.#formats.value = format;
  }

  get bytes() {
    return bytesIn(this.#input.value, this.format);
  }

  /** Uses hex unless the field can show the bytes as text, and give them back unchanged. */
  set bytes(bytes) {
    if (this.#showText(plainTextOf(bytes))) return;
    this.format = "hex";
    this.#input.value = hexOf(bytes);
  }

  /** Returns whether the field can have this text. @param {string | null} text */
  #showText(text) {
    if (text === null) return false;
    this.#input.value = text;
    const { value } = this.#input;
    if (value !== text && value.replaceAll("\n", "\r\n") !== text) return false;
    this.format = value === text ? "text" : "crlf";
    return true;
  }

  /** A field turns CRLF into LF, and one with a single line drops both. So such text changes the format. @param {ClipboardEvent} event */
  #paste(event) {
    const pasted = event.clipboardData?.getData("text/plain") ?? "";
    const changed = this.#input instanceof HTMLTextAreaElement ? /\r/ : /[\r\n]/;
    if (this.format !== "text" || !changed.test(pasted)) return;
    event.preventDefault();
    const { value, selectionStart, selectionEnd } = this.#input;
    this.bytes = encoder.encode(value.slice(0, selectionStart ?? 0) + pasted + value.slice(selectionEnd ?? 0));
    this.#input.dispatchEvent(new Event("input"));
    if (this.#format === "hex") this.#report("The pasted text has line ends that this field would change, so it is shown as hex.", "warn");
  }

  /** Converts the content after the user has selected another format. */
  #convert() {
    const [earlier, selected, content] = [this.#format, this.format, this.#input.value];
    try {
      if (selected === "hex") this.#input.value = hexOf(bytesIn(content, earlier));
      if (earlier !== "hex" || selected === "hex") {
        this.format = selected;
        return;
      }
      if (!this.#showText(textOf(bytesOfHex(content)))) throw new Error("these bytes cannot be edited as text");
      if (selected !== "text") this.format = selected;
    } catch (error) {
      this.format = earlier;
      this.#input.value = content;
      this.#report(failureOf(error).message, "bad");
    }
  }
}

/**
 * @param {string} content
 * @param {string} format
 */
function bytesIn(content, format) {
  return format === "hex" ? bytesOfHex(content) : encoder.encode(format === "crlf" ? content.replaceAll("\n", "\r\n") : content);
}
