// Virtualized tables: only visible rows are in the document.
import { arrange, breakable, h, setChildren, visibleText } from "./dom.js";

const ROW_HEIGHT = 38;
const OVERSCAN_ROWS = 12;
const MAX_UNVIRTUALIZED_ROWS = 150;
const MAX_UNWRAPPED_LENGTH = 15;

/**
 * Each column has a `title` and `of(row)`, which returns the cell's value. Optional column fields:
 * `draw(value, row)` renders the value, which is otherwise shown as text; `by(row)` returns the sort key;
 * `numeric` aligns the column to the right; `hideIfNarrow` hides it on small screens.
 * `wraps` is for names and other text of any length, which take several lines if the table lacks the width.
 * In a table that cannot be sorted, `shownIf(rows)` decides whether the column is shown.
 *
 * `key(row)` returns a row's stable ID. `onVisibleRows(rendered, nearby)` is called when the rendered rows change, or
 * those of them that are on or near the screen.
 */
export class Table {
  /** The current page, whose URL keeps the sort order of each table. */
  static page = null;

  constructor({ label, columns, key, empty = "No data.", onVisibleRows = null, open = null, sort = null }) {
    Object.assign(this, { allColumns: columns, columns, key, empty, onVisibleRows, open });
    this.page = Table.page;
    this.sortParameter = `sort-${slug(label)}`;
    this.sorted = this.linkedOrder() ?? sort;
    this.rows = [];
    this.rendered = new Map();
    this.titles = new Map(columns.map((column, index) => [column, this.title(column, index)]));
    this.head = h("tr", {}, [...this.titles.values()]);
    this.above = h("tr", { class: "space", "aria-hidden": "true" }, h("td", { colSpan: columns.length }));
    this.below = h("tr", { class: "space", "aria-hidden": "true" }, h("td", { colSpan: columns.length }));
    this.body = h("tbody", { on: { keydown: (event) => this.onArrowKey(event) } });
    this.table = h("table", {}, h("caption", { class: "unseen" }, label), h("thead", {}, this.head), this.body);
    this.emptyNotice = h("p", { class: "notice", hidden: true }, empty);
    this.node = h("div", { class: "table" }, this.table, this.emptyNotice);
    this.scheduleDraw = () => {
      cancelAnimationFrame(this.frame);
      this.frame = requestAnimationFrame(() => this.draw());
    };
    addEventListener("scroll", this.scheduleDraw, { passive: true });
    addEventListener("resize", this.scheduleDraw);
  }

  close() {
    removeEventListener("scroll", this.scheduleDraw);
    removeEventListener("resize", this.scheduleDraw);
  }

  title(column, index) {
    const name = column.by
      ? h("button", { type: "button", on: { click: () => this.sort(index) } }, column.title)
      : column.title;
    return h("th", { scope: "col", class: columnClasses(column) }, name);
  }

  /** Return the order that the URL names: a column, after a minus sign if it descends. */
  linkedOrder() {
    const name = this.page?.query.get(this.sortParameter) ?? "";
    const index = this.columns.findIndex((column) => column.by && slug(column.title) === name.replace(/^-/, ""));
    return name && index >= 0 ? { index, descending: name.startsWith("-") } : null;
  }

  sort(index) {
    const descending = this.sorted?.index === index ? !this.sorted.descending : Boolean(this.columns[index].numeric);
    this.sorted = { index, descending };
    this.page?.remember({ [this.sortParameter]: (descending ? "-" : "") + slug(this.columns[index].title) });
    this.set(this.unsortedRows);
  }

  set(rows) {
    const columns = this.allColumns.filter((column) => column.shownIf?.(rows) ?? true);
    if (columns.length !== this.columns.length || columns.some((column, index) => column !== this.columns[index])) {
      this.columns = columns;
      arrange(this.head, columns.map((column) => this.titles.get(column)));
    }
    this.unsortedRows = rows;
    this.rows = rows;
    if (this.sorted) {
      const { index, descending } = this.sorted;
      const by = this.columns[index].by;
      const direction = descending ? -1 : 1;
      this.rows = [...rows].sort((a, b) => {
        const [left, right] = [by(a), by(b)];
        return left === right ? 0 : (left > right ? 1 : -1) * direction;
      });
    }
    const order = this.sorted?.descending ? "descending" : "ascending";
    for (const [index, cell] of [...this.head.children].entries()) {
      cell.setAttribute("aria-sort", this.sorted?.index === index ? order : "none");
    }
    this.table.setAttribute("aria-rowcount", rows.length + 1);
    this.table.classList.toggle("virtualized", rows.length > MAX_UNVIRTUALIZED_ROWS);
    this.table.hidden = !rows.length;
    this.emptyNotice.hidden = Boolean(rows.length);
    this.draw();
  }

  /** Say whether the rows come from an incomplete list. If so, an empty table does not claim that there are none. */
  setPartial(isPartial) {
    setChildren(this.emptyNotice, isPartial ? "None so far; the list is incomplete." : this.empty);
  }

  /** Return the range of rows to render: the visible ones, plus a margin. */
  range() {
    if (this.rows.length <= MAX_UNVIRTUALIZED_ROWS) return [0, this.rows.length];
    const top = this.body.getBoundingClientRect().top;
    const first = Math.max(0, Math.floor(-top / ROW_HEIGHT) - OVERSCAN_ROWS);
    return [
      Math.min(first, this.rows.length),
      Math.min(this.rows.length, first + Math.ceil(innerHeight / ROW_HEIGHT) + 2 * OVERSCAN_ROWS),
    ];
  }

  draw() {
    if (!this.node.isConnected && this.rows.length > MAX_UNVIRTUALIZED_ROWS) {
      requestAnimationFrame(() => this.node.isConnected && this.draw());
      return;
    }
    const [first, last] = this.range();
    const visible = new Map();
    const elements = [];
    for (let index = first; index < last; index += 1) {
      const row = this.rows[index];
      const key = this.key(row);
      const rendered = this.rendered.get(key) ?? this.createRow();
      this.fill(rendered, row, index);
      visible.set(key, rendered);
      elements.push(rendered.line);
      if (rendered.more) elements.push(rendered.more);
    }
    this.rendered = visible;
    this.above.firstChild.style.height = `${first * ROW_HEIGHT}px`;
    this.below.firstChild.style.height = `${(this.rows.length - last) * ROW_HEIGHT}px`;
    if (first) elements.unshift(this.above);
    if (last < this.rows.length) elements.push(this.below);
    arrange(this.body, elements);
    if (this.onVisibleRows) this.reportRows(this.rows.slice(first, last));
  }

  reportRows(shown) {
    const margin = OVERSCAN_ROWS * ROW_HEIGHT;
    const nearby = shown.filter((row) => {
      const { top, bottom } = this.rendered.get(this.key(row)).line.getBoundingClientRect();
      return bottom >= -margin && top <= innerHeight + margin;
    });
    const names = JSON.stringify([shown.map(this.key), nearby.map(this.key)]);
    if (names !== this.names) this.onVisibleRows(shown, nearby);
    this.names = names;
  }

  createRow() {
    const cells = new Map(this.allColumns.map((column) => [column, h("td", { class: columnClasses(column) })]));
    return { cells, columns: null, line: h("tr"), drawn: new Map(), more: null };
  }

  fill(rendered, row, index) {
    rendered.line.setAttribute("aria-rowindex", index + 2);
    if (rendered.columns !== this.columns) {
      // The cells of the other columns stay in place, so that they keep the focus and the selection.
      rendered.columns = this.columns;
      arrange(rendered.line, this.columns.map((column) => rendered.cells.get(column)));
      if (rendered.more) rendered.more.firstChild.colSpan = this.columns.length;
    }
    for (const column of this.columns) {
      const [cell, value] = [rendered.cells.get(column), column.of(row)];
      const fingerprint = typeof value === "object" ? JSON.stringify(value) : value;
      if (rendered.drawn.get(column) === fingerprint && fingerprint !== undefined) continue;
      rendered.drawn.set(column, fingerprint);
      if (column.wraps) setChildren(cell, wrapped(column.draw ? column.draw(value, row) : value ?? "–"));
      else if (column.draw) setChildren(cell, column.draw(value, row));
      else {
        cell.textContent = visibleText(value ?? "–");
        cell.title = column.numeric ? "" : visibleText(value ?? "");
      }
    }
    if (this.open) {
      const more = this.open(row);
      if (!more) rendered.more = null;
      else if (rendered.more?.firstChild.firstChild !== more) {
        rendered.more = h("tr", { class: "more" }, h("td", { colSpan: this.columns.length }, more));
      }
    }
  }

  /** Move the focus between rows with the arrow keys. */
  onArrowKey(event) {
    const direction = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const line = event.target.closest("tr");
    if (!direction || !line || event.target.closest("input, select, .more")) return;
    const index = Number(line.getAttribute("aria-rowindex")) - 2 + direction;
    if (index < 0 || index >= this.rows.length) return;
    event.preventDefault();
    this.focus(index);
  }

  focus(index) {
    const find = () => this.rendered.get(this.key(this.rows[index]))?.line.querySelector("a, button");
    if (!find()) {
      scrollBy(0, this.body.getBoundingClientRect().top + index * ROW_HEIGHT - innerHeight / 2);
      this.draw();
    }
    find()?.focus();
  }
}

/** Let text wrap between its words, unless it is as short as an IPv4 address. */
function wrapped(content) {
  const node = h("div", {}, content);
  if (node.textContent.length <= MAX_UNWRAPPED_LENGTH) return [...node.childNodes];
  node.className = "wrapped";
  for (const parent of [node, ...node.querySelectorAll("a, button")]) {
    for (const child of [...parent.childNodes]) if (child instanceof Text) child.replaceWith(...breakable(child.data));
  }
  node.title = node.textContent;
  return node;
}

const slug = (title) => title.toLowerCase().replace(/\W+/g, "-");

const columnClasses = (column) =>
  [column.numeric && "num", column.hideIfNarrow && "low", column.kind].filter(Boolean).join(" ");

/** Draw a value, and that for the other tier if the topic is tiered. */
export const withTier = (format, label) => ([value, other]) => [
  format(value),
  other !== undefined && h("span", { class: "quiet" }, ` (${label} ${format(other)})`),
];
