// Decode keys and values for display as text, JSON, CBOR or hex.
import { storedText } from "./dom.js";

const encoder = new TextEncoder();
const strictDecoder = new TextDecoder("utf-8", { fatal: true });
const MAX_DEPTH = 64;

/** Convert a field from the REST API (a string, `{base64}` or null) to bytes. */
export function toBytes(value) {
  if (value === null) return null;
  if (typeof value === "string") return encoder.encode(value);
  const text = atob(value.base64);
  return Uint8Array.from(text, (char) => char.charCodeAt(0));
}

/** Decode UTF-8. Return null if the bytes are not valid UTF-8. */
export function asText(bytes) {
  try {
    return strictDecoder.decode(bytes);
  } catch {
    return null;
  }
}

export const hexPairs = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

const hexOf = (text) => hexPairs(encoder.encode(text)).replaceAll(" ", "");

/** Return a field's bytes as text, or null if they are binary. `text_search.py` has the same rule. */
export function unlessBinary(bytes) {
  const text = asText(bytes);
  const controlCharacters = text?.match(/[\u0000-\u0008\u000e-\u001f]/g)?.length ?? 0;
  return text !== null && controlCharacters <= text.length / 8 ? text : null;
}

/** Whether one byte can be the first of a text. */
const beginsText = (byte) => (byte > 0x1f && byte < 0x80) || (byte >= 0xc2 && byte <= 0xf4);

/**
 * If typed text could be how the page displays other bytes, return those in hex. Otherwise, return null. `part` says
 * how much of a field the text is: "all", its "start", or "any" part.
 */
export function displayedBytes(text, part = "all") {
  if (!/^\p{AHex}{2}( \p{AHex}{2})*$/u.test(text.trim())) {
    return storedText(text) === text ? null : hexOf(storedText(text));
  }
  const bytes = Uint8Array.from(text.trim().split(" "), (pair) => parseInt(pair, 16));
  const mayBeBinary = {
    all: unlessBinary(bytes) === null,
    start: bytes.length > 1 || !beginsText(bytes[0]),
    // Two digits are a number. As a byte, they would occur in almost any binary value.
    any: bytes.length > 1 || !/^(?:\d\d|[2-7].)$/.test(text.trim()),
  }[part];
  return mayBeBinary ? text.replace(/\s/g, "").toLowerCase() : null;
}

const STRING = /"(?:[^"\\]|\\["\\/bfnrt]|\\u\p{AHex}{4})*(?:"|(?:\\u?\p{AHex}*)?$)/gu;
/** Outside strings: a foreign character, a word, and two values without a separator. */
const NOT_JSON = [
  /[^\s\w[\]{},:.+-]/,
  /\b(?!true\b|false\b|null\b|NaN\b|Infinity\b)[A-Za-z_]\w*\W/,
  /[\w\]}]\s*[[{]|[\]}]\s*\w|\w\s+\w/,
];
const EXAMINED_CHARACTERS = 4096;

/** Whether text begins with JSON, which may be truncated. `text_search.py` has the same rule. */
function startsLikeJson(text) {
  const outline = text.slice(0, EXAMINED_CHARACTERS).replace(/\u2026$/, "").replace(STRING, " 0 ");
  return /^\s*[[{"]/.test(text) && !NOT_JSON.some((pattern) => pattern.test(outline));
}

const ESCAPE = /\\(?:u[dD][89abAB]\p{AHex}{2}\\u[dD][c-fC-F]\p{AHex}{2}|u\p{AHex}{4}|[\\/])/gu;
// JSON's own syntax, lone surrogates and invisible characters, except the joiners that emoji and Persian words need.
const STAYS_ESCAPED = /(?![\u200c\u200d])["\\\p{Cc}\p{Cf}\p{Cs}\p{Zl}\p{Zp}]/u;

/** Decode the escapes of visible characters in text that starts like JSON. It may be truncated. */
export function readable(text) {
  if (!startsLikeJson(text)) return text;
  return text.replace(ESCAPE, (escape) => {
    const character = JSON.parse(`"${escape}"`);
    return STAYS_ESCAPED.test(character) ? escape : character;
  });
}

/** Return indented JSON, or null if the bytes are not JSON. Numbers keep their original spelling. */
export function asJson(bytes) {
  const text = asText(bytes);
  if (text === null || !/^\s*[[{"\d-tfn]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  return indent(readable(text));
}

/** Insert line breaks and indentation between the tokens of valid JSON. */
function indent(text) {
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, MAX_DEPTH))}`;
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|[[\]{},:]|[^\s[\]{},:"]+/g) ?? [];
  return tokens.map((token, position) => {
    const next = tokens[position + 1];
    if (token === "{" || token === "[") {
      if (next === "}" || next === "]") return token;
      depth += 1;
      return token + line();
    }
    if (token === "}" || token === "]") {
      const before = tokens[position - 1];
      if (before === "{" || before === "[") return token;
      depth -= 1;
      return line() + token;
    }
    if (token === ",") return token + line();
    return token === ":" ? ": " : token;
  }).join("");
}

/** Return a hex dump: each line has the offset, sixteen bytes and their ASCII characters. */
export function asHex(bytes, maxBytes = 16 * 1024) {
  const lines = [];
  for (let position = 0; position < Math.min(bytes.length, maxBytes); position += 16) {
    const row = [...bytes.subarray(position, position + 16)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0"));
    const left = hex.slice(0, 8).join(" ").padEnd(23);
    const right = hex.slice(8).join(" ").padEnd(23);
    const characters = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "\u00b7")).join("");
    lines.push(`${position.toString(16).padStart(6, "0")}  ${left}  ${right}  ${characters}`);
  }
  if (bytes.length > maxBytes) lines.push(`... ${bytes.length - maxBytes} more bytes`);
  return lines.join("\n");
}

/** Return the signed number that 4 or 8 bytes stand for in Kafka's serializers, or null for another length. */
export function asInteger(bytes) {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  if (bytes.length === 4) return String(view.getInt32(0));
  return bytes.length === 8 ? String(view.getBigInt64(0)) : null;
}

/** Return CBOR diagnostic notation (RFC 8949, section 8), or null unless the bytes are exactly one CBOR item. */
export function asCbor(bytes) {
  try {
    const reader = new Reader(bytes);
    const text = reader.item(0);
    return reader.position === bytes.length ? text : null;
  } catch {
    return null;
  }
}

class Reader {
  constructor(bytes) {
    this.bytes = bytes;
    this.view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
    this.position = 0;
  }

  take(length) {
    if (length > this.bytes.length - this.position) throw new RangeError("truncated");
    this.position += length;
    return this.bytes.subarray(this.position - length, this.position);
  }

  /** Read the argument that follows an item's initial byte. Return null for an indefinite length. */
  argument(info) {
    if (info < 24) return info;
    if (info === 31) return null;
    if (info > 27) throw new RangeError("reserved");
    const start = this.position;
    this.take(1 << (info - 24));
    if (info === 24) return this.view.getUint8(start);
    if (info === 25) return this.view.getUint16(start);
    if (info === 26) return this.view.getUint32(start);
    return this.view.getBigUint64(start);
  }

  item(depth) {
    if (depth > MAX_DEPTH) throw new RangeError("too deep");
    const [head] = this.take(1);
    const [major, info] = [head >> 5, head & 31];
    if (major === 7) return this.simple(info);
    const value = this.argument(info);
    if (value === null && (major < 2 || major === 6)) throw new RangeError("no length");
    if (major === 0) return String(value);
    if (major === 1) return String(-1n - BigInt(value));
    if (major === 2 || major === 3) return this.string(major, value, depth);
    if (major === 4) return this.sequence(value, depth, "[", "]", () => this.item(depth + 1));
    if (major === 5) {
      return this.sequence(value, depth, "{", "}", () => `${this.item(depth + 1)}: ${this.item(depth + 1)}`);
    }
    return `${value}(${this.item(depth + 1)})`;
  }

  string(major, length, depth) {
    if (length === null) return this.sequence(null, depth, "(_ ", ")", () => this.item(depth + 1));
    const bytes = this.take(Number(length));
    if (major === 3) return JSON.stringify(strictDecoder.decode(bytes));
    return `h'${Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("")}'`;
  }

  sequence(length, depth, open, close, next) {
    const items = [];
    if (length !== null && length > this.bytes.length - this.position) throw new RangeError("truncated");
    while (length === null ? this.bytes[this.position] !== 0xff : items.length < length) items.push(next());
    if (length === null) this.take(1);
    const line = `\n${"  ".repeat(depth)}`;
    return items.length ? `${open}${line}  ${items.join(`,${line}  `)}${line}${close}` : open + close;
  }

  simple(info) {
    if (info < 20) return `simple(${info})`;
    if (info < 24) return ["false", "true", "null", "undefined"][info - 20];
    const start = this.position;
    if (info === 24) return `simple(${this.take(1)[0]})`;
    if (info === 25) {
      this.take(2);
      return String(decodeFloat16(this.view.getUint16(start)));
    }
    if (info === 26) {
      this.take(4);
      return String(shortestSingle(this.view.getFloat32(start)));
    }
    if (info === 27) {
      this.take(8);
      return String(this.view.getFloat64(start));
    }
    throw new RangeError("unexpected break");
  }
}

/** Return the number with the fewest digits that is the same float of 32 bits. */
const shortestSingle = (number) =>
  [6, 7, 8, 9].map((digits) => Number(number.toPrecision(digits))).find((it) => Object.is(Math.fround(it), number)) ??
    number;

function decodeFloat16(bits) {
  const sign = bits & 0x8000 ? -1 : 1;
  const exponent = (bits >> 10) & 31;
  const fraction = bits & 1023;
  if (exponent === 31) return fraction ? NaN : sign * Infinity;
  return sign * (exponent ? (1 + fraction / 1024) * 2 ** (exponent - 15) : fraction * 2 ** -24);
}
