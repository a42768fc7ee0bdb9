// Build DOM elements. Strings are always inserted as text, never as markup.

const SVG = "http://www.w3.org/2000/svg";
// Control characters are invisible, and bidirectional overrides can make text misleading.
const INVISIBLE = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff]/g;

const escapeCharacter = (char) => {
  const code = char.codePointAt(0);
  if (code < 0x20) return String.fromCharCode(0x2400 + code);
  return code === 0x7f ? "\u2421" : `\u27e8U+${code.toString(16).toUpperCase().padStart(4, "0")}\u27e9`;
};

/** Replace invisible characters with visible escapes. */
export const visibleText = (text) => String(text).replace(INVISIBLE, escapeCharacter);

function appendChildren(element, children) {
  for (const child of children.flat(Infinity)) {
    if (child === null || child === undefined || child === false) continue;
    element.append(child instanceof Node ? child : visibleText(child));
  }
  return element;
}

/** Create an element. In `props`, `on` holds event listeners; other keys set properties or attributes. */
export function h(tag, props = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(props)) {
    if (value === null || value === undefined || value === false) continue;
    if (name === "on") for (const [event, listener] of Object.entries(value)) element.addEventListener(event, listener);
    else if (name === "class") element.className = value;
    else if (name in element && !name.includes("-")) element[name] = value;
    else element.setAttribute(name, value === true ? "" : visibleText(value));
  }
  return appendChildren(element, children);
}

/** Let a name, such as a task's path, wrap after its dots and underscores. */
export const breakable = (name) => name.split(/(?<=[._])/).flatMap((part, index) => (index ? [h("wbr"), part] : [part]));

/** Create an SVG element. */
export function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return appendChildren(element, children);
}

/** Replace an element's children. Identical content is left in place, to preserve focus and selection. */
export function setChildren(element, ...children) {
  const next = appendChildren(document.createDocumentFragment(), children);
  if (next.textContent === element.textContent && next.isEqualNode(asFragment(element))) return element;
  element.replaceChildren(next);
  return element;
}

function asFragment(element) {
  const copy = document.createDocumentFragment();
  for (const child of element.childNodes) copy.append(child.cloneNode(true));
  return copy;
}

/** Build the URL of a dashboard page from path segments and query parameters. */
export function pageUrl(path, query = {}) {
  const search = new URLSearchParams(Object.entries(query).filter(([, value]) => value !== "" && value !== null && value !== undefined));
  const parts = path.map(encodeURIComponent).join("/");
  return `#/${parts}${search.size ? `?${search}` : ""}`;
}
