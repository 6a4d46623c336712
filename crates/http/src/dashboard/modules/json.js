// Documents as tokens. They never go through `JSON.parse`, which rounds 64-bit integers and reorders members.

/** Splits JSON, which may lack its end. @param {string} text */
export const jsonTokens = (text) => [...(text.match(/"[^"\\]*(?:\\.[^"\\]*)*"?|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [])];

const opens = (/** @type {string} */ token) => token === "{" || token === "[";
const closes = (/** @type {string} */ token) => token === "}" || token === "]";

/** The tokens, with line breaks and indentation between them. @param {string[]} tokens */
export function indentJson(tokens) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(depth)}`;
  return tokens.flatMap((token, at) => {
    if (opens(token) && !closes(tokens[at + 1])) {
      depth += 1;
      return [token, newLine()];
    }
    if (closes(token) && !opens(tokens[at - 1])) {
      depth -= 1;
      return [newLine(), token];
    }
    return token === "," ? [token, newLine()] : [token === ":" ? ": " : token];
  });
}

/**
 * The members of an object or the elements of an array, each with the tokens of its value.
 * @param {string[]} tokens
 * @returns {[string, string[]][]}
 */
export function jsonMembers(tokens) {
  /** @type {string[][]} */
  const parts = [[]];
  let depth = 0;
  for (const token of tokens.slice(1, -1)) {
    depth += Number(opens(token)) - Number(closes(token));
    if (token === "," && depth === 0) parts.push([]);
    else parts[parts.length - 1].push(token);
  }
  return parts.filter((part) => part.length > 0).map((part, at) => (tokens[0] === "{" ? [JSON.parse(part[0]), part.slice(2)] : [String(at), part]));
}

/**
 * @param {string[]} tokens
 * @param {string} name
 */
export const jsonMember = (tokens, name) => jsonMembers(tokens).find(([own]) => own === name)?.[1];
