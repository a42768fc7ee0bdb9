// Virtualized tables: only visible rows are in the document.
import { h, plain, put } from "./dom.js";

const HEIGHT = 38;
const SPARE = 12;
const ALL = 150;

/**
 * Columns: `title`; `of(row)` gives the value; `draw(value, row)` nodes for it, else it is text; `num`: a number, to the
 * right; `low`: left out where there is little room; `by(row)`: what to sort by, if it can be sorted by.
 * `key(row)` names a row for as long as it lives. `seen(rows)` hears which rows are on the screen.
 */
export class Table {
  constructor({ label, columns, key, empty = "No data.", seen = null, open = null, sort = null }) {
    Object.assign(this, { columns, key, empty, seen, open, sorted: sort });
    this.rows = [];
    this.made = new Map();
    this.head = h("tr", {}, columns.map((column, at) => this.title(column, at)));
    this.above = h("tr", { class: "space", "aria-hidden": "true" }, h("td", { colSpan: columns.length }));
    this.below = h("tr", { class: "space", "aria-hidden": "true" }, h("td", { colSpan: columns.length }));
    this.body = h("tbody", { on: { keydown: (event) => this.walk(event) } });
    this.table = h("table", {}, h("caption", { class: "unseen" }, label), h("thead", {}, this.head), this.body);
    this.none = h("p", { class: "notice", hidden: true }, empty);
    this.node = h("div", { class: "table" }, this.table, this.none);
    this.moved = () => { cancelAnimationFrame(this.frame); this.frame = requestAnimationFrame(() => this.draw()); };
    addEventListener("scroll", this.moved, { passive: true });
    addEventListener("resize", this.moved);
  }

  close() {
    removeEventListener("scroll", this.moved);
    removeEventListener("resize", this.moved);
  }

  title(column, at) {
    const name = column.by ? h("button", { type: "button", on: { click: () => this.sort(at) } }, column.title) : column.title;
    return h("th", { scope: "col", class: kinds(column) }, name);
  }

  sort(at) {
    const down = this.sorted?.at === at ? !this.sorted.down : Boolean(this.columns[at].num);
    this.sorted = { at, down };
    this.set(this.given);
  }

  set(rows) {
    this.given = rows;
    this.rows = rows;
    if (this.sorted) {
      const { at, down } = this.sorted;
      const by = this.columns[at].by;
      const way = down ? -1 : 1;
      this.rows = [...rows].sort((a, b) => { const one = by(a), two = by(b); return one === two ? 0 : (one > two ? 1 : -1) * way; });
    }
    [...this.head.children].forEach((cell, at) => cell.setAttribute("aria-sort", this.sorted?.at === at ? (this.sorted.down ? "descending" : "ascending") : "none"));
    this.table.setAttribute("aria-rowcount", rows.length + 1);
    this.table.hidden = !rows.length;
    this.none.hidden = Boolean(rows.length);
    this.draw();
  }

  say(text) {
    put(this.none, text);
  }

  /** First and last row on the screen and a little around it. */
  range() {
    if (this.rows.length <= ALL) return [0, this.rows.length];
    const top = this.body.getBoundingClientRect().top;
    const first = Math.max(0, Math.floor(-top / HEIGHT) - SPARE);
    return [Math.min(first, this.rows.length), Math.min(this.rows.length, first + Math.ceil(innerHeight / HEIGHT) + 2 * SPARE)];
  }

  draw() {
    if (!this.node.isConnected && this.rows.length > ALL) { requestAnimationFrame(() => this.node.isConnected && this.draw()); return; }
    const [first, last] = this.range();
    const there = new Map();
    const wanted = [];
    for (let at = first; at < last; at += 1) {
      const row = this.rows[at];
      const key = this.key(row);
      const made = this.made.get(key) ?? this.make();
      this.fill(made, row, at);
      there.set(key, made);
      wanted.push(made.line);
      if (made.more) wanted.push(made.more);
    }
    this.made = there;
    this.above.firstChild.style.height = `${first * HEIGHT}px`;
    this.below.firstChild.style.height = `${(this.rows.length - last) * HEIGHT}px`;
    if (first) wanted.unshift(this.above);
    if (last < this.rows.length) wanted.push(this.below);
    arrange(this.body, wanted);
    const shown = this.rows.slice(first, last);
    const names = shown.map(this.key).join("\n");
    if (this.seen && names !== this.names) this.seen(shown);
    this.names = names;
  }

  make() {
    const cells = this.columns.map((column) => h("td", { class: kinds(column) }));
    return { cells, line: h("tr", {}, cells), drawn: [], more: null };
  }

  fill(made, row, at) {
    made.line.setAttribute("aria-rowindex", at + 2);
    this.columns.forEach((column, place) => {
      const value = column.of(row);
      const mark = typeof value === "object" ? JSON.stringify(value) : value;
      if (made.drawn[place] === mark && mark !== undefined) return;
      made.drawn[place] = mark;
      if (column.draw) put(made.cells[place], column.draw(value, row));
      else { made.cells[place].textContent = plain(value ?? "–"); made.cells[place].title = column.num ? "" : plain(value ?? ""); }
    });
    if (this.open) {
      const more = this.open(row);
      if (!more) made.more = null;
      else if (made.more?.firstChild.firstChild !== more) made.more = h("tr", { class: "more" }, h("td", { colSpan: this.columns.length }, more));
    }
  }

  /** Arrows go from row to row. */
  walk(event) {
    const way = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const line = event.target.closest("tr");
    if (!way || !line || event.target.closest("input, select, .more")) return;
    const at = Number(line.getAttribute("aria-rowindex")) - 2 + way;
    if (at < 0 || at >= this.rows.length) return;
    event.preventDefault();
    this.focus(at);
  }

  focus(at) {
    const find = () => this.made.get(this.key(this.rows[at]))?.line.querySelector("a, button");
    if (!find()) { scrollBy(0, this.body.getBoundingClientRect().top + at * HEIGHT - innerHeight / 2); this.draw(); }
    find()?.focus();
  }
}

const kinds = (column) => [column.num && "num", column.low && "low", column.kind].filter(Boolean).join(" ");

/** The children in this order, touching only those that are elsewhere. */
function arrange(parent, wanted) {
  const keep = new Set(wanted);
  for (const child of [...parent.children]) if (!keep.has(child)) child.remove();
  wanted.forEach((child, at) => { if (parent.children[at] !== child) parent.insertBefore(child, parent.children[at] ?? null); });
}
