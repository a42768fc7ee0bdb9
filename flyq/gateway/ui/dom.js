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

const unescapeCharacter = (escape, code) => {
  if (code) return String.fromCharCode(parseInt(code, 16));
  return String.fromCharCode(escape === "\u2421" ? 0x7f : escape.charCodeAt(0) - 0x2400);
};

/** Undo `visibleText`, for text that was copied from the page. */
export const storedText = (text) =>
  text.replace(/[\u2400-\u241f\u2421]|\u27e8U\+([0-9A-F]{4})\u27e9/g, unescapeCharacter);

/** The elements that have a listener, or contain one that has. */
const interactive = new WeakSet();

function appendChildren(element, children) {
  for (const child of children.flat(Infinity)) {
    if (child === null || child === undefined || child === false) continue;
    if (interactive.has(child)) interactive.add(element);
    element.append(child instanceof Node ? child : visibleText(child));
  }
  return element;
}

/** Create an element. In `props`, `on` holds event listeners; other keys set properties or attributes. */
export function h(tag, props = {}, ...children) {
  const element = document.createElement(tag);
  if (props.on) interactive.add(element);
  for (const [name, value] of Object.entries(props)) {
    if (value === null || value === undefined || value === false) continue;
    if (name === "on") {
      for (const [event, listener] of Object.entries(value)) element.addEventListener(event, listener);
    } else if (name === "class") element.className = value;
    else if (name in element && !name.includes("-")) element[name] = value;
    else element.setAttribute(name, value === true ? "" : visibleText(value));
  }
  return appendChildren(element, children);
}

/** Create a paragraph of secondary text. */
export const quiet = (...children) => h("p", { class: "quiet" }, children);

/** Create a button, which does not submit its form. */
export const button = (props, click, label) => h("button", { type: "button", ...props, on: { click } }, label);

/** Let a name, such as a task's path, wrap after its dots and underscores. */
export const breakable = (name) =>
  name.split(/(?<=[._])/).flatMap((part, index) => (index ? [h("wbr"), part] : [part]));

/** Create an SVG element. */
export function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return appendChildren(element, children);
}

/** Replace an element's children. What has not changed is left in place, to preserve focus and selection. */
export function setChildren(element, ...children) {
  const controls = () => [...element.querySelectorAll("a, button, summary")];
  const focused = element.contains(document.activeElement) ? document.activeElement : null;
  const position = focused ? controls().indexOf(focused) : -1;
  update(element, appendChildren(document.createDocumentFragment(), children));
  // A control that has been replaced passes the focus to its successor.
  const successor = position >= 0 && !focused.isConnected && controls()[position];
  if (successor && successor.tagName === focused.tagName && successor.textContent === focused.textContent) {
    successor.focus({ preventScroll: true });
  }
  return element;
}

const isPlainLink = (node) => node instanceof HTMLAnchorElement && !interactive.has(node);

function copyAttributes(element, source) {
  for (const name of element.getAttributeNames()) if (!source.hasAttribute(name)) element.removeAttribute(name);
  for (const { name, value } of source.attributes) element.setAttribute(name, value);
}

function update(element, source) {
  const [before, after] = [[...element.childNodes], [...source.childNodes]];
  for (const node of before.slice(after.length)) node.remove();
  after.forEach((node, index) => {
    const old = before[index];
    if (!old) element.append(node);
    else if (old.isEqualNode(node)) return;
    else if (old instanceof Text && node instanceof Text) updateText(old, node.data);
    else if (isPlainLink(old) && isPlainLink(node)) {
      copyAttributes(old, node);
      update(old, node);
    } else if (!interactive.has(old) && !interactive.has(node) && old.cloneNode().isEqualNode(node.cloneNode())) {
      update(old, node);
    } else old.replaceWith(node);
  });
}

/** Replace only the part that differs, such as an age in a sentence. */
function updateText(node, text) {
  const shortest = Math.min(node.length, text.length);
  let [start, end] = [0, 0];
  while (start < shortest && node.data[start] === text[start]) start += 1;
  while (start + end < shortest && node.data.at(-1 - end) === text.at(-1 - end)) end += 1;
  node.replaceData(start, node.length - start - end, text.slice(start, text.length - end));
}

/**
 * Make `elements` the children of `parent`. Moving one would drop its focus or selection, so the others move around it.
 */
export function arrange(parent, elements) {
  const keep = new Set(elements);
  for (const child of [...parent.children]) if (!keep.has(child)) child.remove();
  const holding = (node) => [...parent.children].find((child) => child.contains(node));
  const inUse = holding(document.activeElement) ?? holding(getSelection().anchorNode);
  elements.forEach((child, index) => {
    if (child === inUse) { while (parent.children[index] !== child) parent.children[index].remove(); }
    else if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
  });
}

/** Build the URL of a dashboard page from path segments and query parameters. */
export function pageUrl(path, query = {}) {
  const search = new URLSearchParams(
    Object.entries(query).filter(([, value]) => value !== "" && value !== null && value !== undefined),
  );
  const parts = path.map(encodeURIComponent).join("/");
  return `#/${parts}${search.size ? `?${search}` : ""}`;
}
