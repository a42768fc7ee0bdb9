// Render the manual's Markdown, and the commands and references in a broker's messages. All text stays text.
import { h, pageUrl } from "./dom.js";

const SPAN = /`([^`]+)`|\*\*(.+?)\*\*|(?<![\w*])\*(\w[^*]*)\*|(!?)\[((?:[^[\]`]|`[^`]*`)*)\]\(([^)\s]+)\)/g;
// Messages quote a user's input, so a quoted string is matched only to be skipped.
const MESSAGE_SPAN = /(?<!\w)(?:'[^']*'|"[^"]*")|`(\w[\w .,=/*:-]*)`|(?<![\w/.-])docs\/([a-z/-]+\.md(?:#[\w-]+)?)/g;
const BLOCK = /^ *```(.*)\n([^]*?)^ *```$|^<!--[^]*?-->|^#+ .*|(?:^(?!#+ | *```|<!--).+\n?)+/gm;
const ITEM = /^ *(?:-|\d+\.) /m;

/** Replace each match of `pattern` with what `render` returns for it. */
function replaceMatches(text, pattern, render) {
  let end = 0;
  const parts = [...text.matchAll(pattern)].map((match) => {
    const before = text.slice(end, match.index);
    end = match.index + match[0].length;
    return [before, render(match)];
  });
  return [parts, text.slice(end)];
}

/** Link to `target`, which is relative to the manual's page `from`. A file outside the manual gets no link. */
function link(label, target, from) {
  if (target.startsWith("https:")) return h("a", { href: target }, label);
  const root = "/manual/";
  const { pathname, hash } = new URL(target, location.origin + root + from);
  if (!pathname.startsWith(root) || !pathname.endsWith(".md")) return label;
  return h("a", { href: pageUrl(pathname.slice(1).split("/"), { section: hash.slice(1) }) }, label);
}

/** Render one paragraph of the manual's page `from`. */
export const inline = (text, from) =>
  replaceMatches(text, SPAN, ([, code, strong, emphasis, image, label, target]) => {
    if (code) return h("code", {}, code);
    if (strong || emphasis) return h(strong ? "strong" : "em", {}, inline(strong ?? emphasis, from));
    return image ? null : link(inline(label, from), target, from);
  });

/** Render a broker's message, with its commands as code and its references to the manual as links. */
export const message = (text) =>
  replaceMatches(text, MESSAGE_SPAN, ([all, code, page]) => {
    if (code) return h("code", {}, code);
    return page ? link("the manual", page, "") : all;
  });

const anchorOf = (heading) => heading.toLowerCase().replace(/[^\w -]/g, "").replaceAll(" ", "-");

function table(text, from) {
  const [head, , ...rows] = text.split("\n").map((line) => line.split(/(?<!\\)\|/).slice(1, -1));
  const row = (tag, cells) => h("tr", {}, cells.map((cell) => h(tag, {}, inline(cell.replaceAll("\\|", "|"), from))));
  return h(
    "div",
    { class: "table" },
    h("table", {}, h("thead", {}, row("th", head)), h("tbody", {}, rows.map((cells) => row("td", cells)))),
  );
}

/** Render a paragraph, and the list that may follow it. */
function paragraph(text, from) {
  const [first, ...items] = text.split(ITEM).map((part) => inline(part.replace(/\s+/g, " "), from));
  const marker = ITEM.exec(text);
  const start = parseInt(marker?.[0], 10) || null;
  return [
    marker?.index !== 0 && h("p", {}, first),
    marker && h(start ? "ol" : "ul", { start }, items.map((item) => h("li", {}, item))),
  ];
}

/** Render the manual's page `from`. Each heading has its anchor in `data-section`. */
export const blocks = (text, from) =>
  [...text.matchAll(BLOCK)].map(([block, language, code]) => {
    if (block.startsWith("<!--") || language?.startsWith("{")) return null; // instructions for the manual's tools
    if (code !== undefined) return h("pre", { class: "content lines" }, code);
    const [, level, heading] = /^(#+) (.*)/.exec(block) ?? [];
    if (level) return h(`h${level.length}`, { "data-section": anchorOf(heading) }, inline(heading, from));
    return block.trimStart().startsWith("|") ? table(block.trim(), from) : paragraph(block, from);
  });
