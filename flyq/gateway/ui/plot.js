// Time series plots.
import { h, put, svg } from "./dom.js";
import { clock } from "./format.js";

const WIDE = 1000;
const HIGH = 100;

/** The next number that is pleasant to read; sizes (`base` 1024) are so in their unit. */
function round(value, base) {
  if (value <= 0) return 1;
  const size = base ** Math.max(0, Math.floor(Math.log(value) / Math.log(base)));
  const unit = 10 ** Math.floor(Math.log10(value / size));
  return [1, 2, 5, 10].map((step) => step * unit).find((step) => step >= value / size * 0.999) * size;
}

/** Pieces of a line; a value of null is a gap. */
function pieces(points, x, y) {
  const found = [];
  let piece = null;
  for (const point of points) {
    if (point.value === null) { piece = null; continue; }
    if (!piece) found.push(piece = []);
    piece.push([x(point.at), y(point.value)]);
  }
  return found;
}

const line = (piece) => piece.map(([x, y], at) => `${at ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}`).join("");

/** Minutes that are worth showing: a cluster that has just started has a short past. */
export const span = (points) => Math.min(15, Math.max(2, Math.ceil((Date.now() - (points[0]?.at ?? Date.now())) / 60_000)));

/** A figure: title, the newest value, and its way there. `bars` for what is counted. */
export class Plot {
  constructor({ title, format, bars = false, base = 10, sum = false, about = "" }) {
    Object.assign(this, { format, bars, base, sum, title });
    this.points = [];
    this.top = "";
    this.value = h("span", { class: "value" }, "–");
    this.when = h("span", { class: "when" });
    this.cursor = h("span", { class: "cursor", hidden: true });
    this.area = svg("path", { class: "area" });
    this.line = svg("path", { class: "line" });
    this.drawing = svg("svg", { viewBox: `0 0 ${WIDE} ${HIGH}`, preserveAspectRatio: "none", "aria-hidden": "true" }, this.area, this.line);
    this.frame = h("div", { class: "frame", tabIndex: 0, role: "img", on: {
      pointermove: (event) => this.look((event.clientX - this.frame.getBoundingClientRect().left) / this.frame.clientWidth),
      pointerleave: () => this.look(null),
      blur: () => this.look(null),
      keydown: (event) => this.step(event),
    } }, this.drawing, this.cursor);
    this.node = h("figure", { class: "plot" }, h("figcaption", { title: about }, h("span", { class: "name" }, title), this.value, this.when), this.frame);
  }

  /** `[{at: ms, value: number or null}]`, the oldest first. */
  set(points) {
    this.end = Math.max(Date.now(), points.at(-1)?.at ?? 0);
    this.minutes = span(points);
    this.start = this.end - this.minutes * 60_000;
    this.points = points.filter((point) => point.at >= this.start);
    const highest = Math.max(0, ...this.points.map((point) => point.value ?? 0));
    const top = round(highest, this.base);
    const x = (at) => ((at - this.start) / (this.end - this.start)) * WIDE;
    const y = (value) => HIGH - (value / top) * (HIGH - 4);
    if (this.bars) {
      this.line.setAttribute("d", this.points.filter((point) => point.value).map((point) => `M${x(point.at).toFixed(1)} ${HIGH}V${y(point.value).toFixed(1)}`).join(""));
      this.line.classList.add("bars");
    } else {
      const found = pieces(this.points, x, y);
      this.line.setAttribute("d", found.map(line).join(""));
      this.area.setAttribute("d", found.map((piece) => `${line(piece)}V${HIGH}H${piece[0][0].toFixed(1)}Z`).join(""));
    }
    this.top = highest > 0 ? this.format(top) : "";
    this.frame.setAttribute("aria-label", `${this.title}: now ${this.newest()}, highest ${this.format(highest)} in ${this.minutes} minutes`);
    if (this.cursor.hidden) this.look(null);
  }

  newest() {
    if (this.sum) return this.format(this.points.reduce((total, point) => total + (point.value ?? 0), 0));
    const last = this.points.at(-1);
    return last ? this.format(last.value) : "–";
  }

  look(share) {
    const at = share === null ? null : this.start + share * (this.end - this.start);
    const near = at === null ? null : this.points.reduce((best, point) => (!best || Math.abs(point.at - at) < Math.abs(best.at - at) ? point : best), null);
    this.at = near;
    this.cursor.hidden = !near;
    put(this.when, near ? clock(near.at) : this.top); // beside the line that it names, or the time under the pointer
    put(this.value, near ? this.format(near.value) : this.newest());
    if (near) this.cursor.style.left = `${((near.at - this.start) / (this.end - this.start)) * 100}%`;
  }

  step(event) {
    const way = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!way || !this.points.length) return;
    event.preventDefault();
    const at = this.at ? this.points.indexOf(this.at) : this.points.length;
    const next = this.points[Math.max(0, Math.min(this.points.length - 1, at + way))];
    this.look((next.at - this.start) / (this.end - this.start));
  }
}

/** A line in a row of a table. */
export function spark(values) {
  const top = Math.max(1, ...values);
  const step = 100 / Math.max(1, values.length - 1);
  const piece = values.map((value, at) => [at * step, 22 - (value / top) * 20]);
  return svg("svg", { class: "spark", viewBox: "0 0 100 24", preserveAspectRatio: "none", role: "img", "aria-label": values.length ? `from ${values[0]} to ${values.at(-1)}` : "no trend yet" }, values.length > 1 ? svg("path", { d: line(piece) }) : null);
}
