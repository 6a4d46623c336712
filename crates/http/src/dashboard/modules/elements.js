// Finds, makes and updates the elements of the page. Strings always become text.

/** @typedef {Node | string | null} Child */
/** @typedef {Record<string, string | number | boolean> | null} Attributes */

/**
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 */
function find(id, type) {
  const element = document.getElementById(id);
  if (!(element instanceof type)) throw new Error(`the page has no ${type.name} #${id}`);
  return element;
}

export const byId = (/** @type {string} */ id) => find(id, HTMLElement);
export const inputById = (/** @type {string} */ id) => find(id, HTMLInputElement);
export const textAreaById = (/** @type {string} */ id) => find(id, HTMLTextAreaElement);
export const selectById = (/** @type {string} */ id) => find(id, HTMLSelectElement);
export const buttonById = (/** @type {string} */ id) => find(id, HTMLButtonElement);
export const dialogById = (/** @type {string} */ id) => find(id, HTMLDialogElement);
export const formById = (/** @type {string} */ id) => find(id, HTMLFormElement);

/**
 * @param {string} selector
 * @param {ParentNode} parent
 */
export const all = (selector, parent = document) => [...parent.querySelectorAll(selector)].filter((one) => one instanceof HTMLElement);

/**
 * @template {Element} T
 * @param {T} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) element.setAttribute(name, String(value));
  for (const child of children) if (child !== null) element.append(child);
  return element;
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export const make = (tag, attributes = null, ...children) => fill(document.createElement(tag), attributes, children);

/**
 * @param {string} tag
 * @param {Attributes} attributes
 */
export const makeSvg = (tag, attributes) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, []);

/**
 * @param {Attributes} attributes
 * @param {() => void} onClick
 * @param {Child[]} children
 */
export function makeButton(attributes, onClick, ...children) {
  const button = make("button", { type: "button", ...attributes }, ...children);
  button.addEventListener("click", onClick);
  return button;
}

/** @type {Map<string, string>} */
const drawn = new Map();

/**
 * Gives an element the content from `build`, if the data has changed. The parts that stay the same
 * keep their nodes, and so the selection, the focus and a click that has begun. For that reason,
 * the content must have no listeners.
 * @param {string} id
 * @param {unknown} data
 * @param {() => Child[]} build
 */
export function draw(id, data, build) {
  const text = JSON.stringify(data);
  if (drawn.get(id) === text) return;
  drawn.set(id, text);
  updateChildren(byId(id), fill(document.createElement("div"), null, build()));
}

/**
 * @param {Node} present
 * @param {Node} wanted
 */
function updateChildren(present, wanted) {
  const [old, children] = [[...present.childNodes], [...wanted.childNodes]];
  children.forEach((child, at) => (at < old.length ? update(old[at], child) : present.appendChild(child)));
  for (const rest of old.slice(children.length)) rest.remove();
}

/**
 * @param {ChildNode} present
 * @param {ChildNode} wanted
 */
function update(present, wanted) {
  if (present.isEqualNode(wanted)) return;
  if (present instanceof Text && wanted instanceof Text) return updateText(present, wanted.data);
  if (!(present instanceof Element && wanted instanceof Element) || present.tagName !== wanted.tagName) return present.replaceWith(wanted);
  for (const name of present.getAttributeNames()) if (!wanted.hasAttribute(name)) present.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    // The security policy forbids setting this one as an attribute.
    if (name === "style" && present instanceof HTMLElement) present.style.cssText = value;
    else if (present.getAttribute(name) !== value) present.setAttribute(name, value);
  }
  updateChildren(present, wanted);
}

/**
 * Replaces only the part that differs, so that a selection around it stays.
 * @param {Text} node
 * @param {string} text
 */
function updateText(node, text) {
  const shorter = Math.min(node.length, text.length);
  let [start, end] = [0, 0];
  while (start < shorter && node.data[start] === text[start]) start += 1;
  while (start + end < shorter && node.data.at(-1 - end) === text.at(-1 - end)) end += 1;
  node.replaceData(start, node.length - start - end, text.slice(start, text.length - end));
}

/**
 * @param {string} id
 * @param {string} text
 */
export function showMessage(id, text, className = "muted") {
  byId(id).className = className;
  // Screen readers announce each assignment.
  if (byId(id).textContent !== text) byId(id).textContent = text;
}

export const headCells = (/** @type {string[]} */ heads) => heads.map((head) => make("th", { scope: "col" }, head));

/**
 * @param {string} className
 * @param {string[]} heads
 * @param {Child[][]} rows
 */
export const makeTable = (className, heads, rows) =>
  make("table", { class: className },
    make("thead", null, make("tr", null, ...headCells(heads))),
    make("tbody", null, ...rows.map((cells) => make("tr", null, ...cells.map((cell) => make("td", null, cell))))));

/** The content of a `dl`. @param {[string, Child][]} pairs */
export const terms = (pairs) => pairs.flatMap(([name, value]) => [make("dt", null, name), make("dd", null, value)]);

/**
 * @param {Child} label
 * @param {Child} value
 */
export const tile = (label, value) => make("div", null, make("dt", null, label), make("dd", null, value));

/** @param {[string, Child][]} pairs */
export const pairList = (pairs) =>
  make("ul", { class: "pairs" }, ...pairs.map(([name, value]) => make("li", null, make("span", { class: "muted" }, name), " ", value)));

/** The parts of a message, with the commands between backticks as code. @param {string} text */
export const withCode = (text) => text.split("`").flatMap((part, at) => (at % 2 === 1 ? [make("code", null, ...withFlags(part))] : withFlags(part)));

/** Each flag gets an element, because browsers would break a line after its dashes. @param {string} text */
const withFlags = (text) => text.split(/(--[\w-]+)/).map((part, at) => (at % 2 === 1 ? make("span", { class: "flag" }, part) : part));

const TYPING_PAUSE_MS = 300;

/**
 * Calls `action` when the text of a form's field is submitted, and when the user has stopped typing.
 * @param {HTMLInputElement} input
 * @param {(isSubmitted: boolean) => void} action
 */
export function followInput(input, action) {
  let timer = 0;
  input.addEventListener("input", () => {
    const typed = input.value;
    clearTimeout(timer);
    timer = setTimeout(() => input.value === typed && action(false), TYPING_PAUSE_MS);
  });
  input.form?.addEventListener("submit", (event) => {
    event.preventDefault();
    clearTimeout(timer);
    action(true);
  });
}

/**
 * Writes the state of a view into the address, for reloads and links.
 * @param {string} view
 * @param {string[][]} parameters
 */
export function keepAddress(view, parameters) {
  if (byId(`${view}-view`).hidden) return;
  const query = new URLSearchParams(parameters.filter(([name, value]) => value !== "" && !(name === "db" && value === "0")));
  history.replaceState(null, "", query.size > 0 ? `#${view}?${query}` : `#${view}`);
}
