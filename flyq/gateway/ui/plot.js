// Time series plots.
import { h, setChildren, svg } from "./dom.js";
import { formatTime } from "./format.js";

const WIDTH = 1000;
const HEIGHT = 100;
/** Nothing is known of the time between two points that are further apart. */
const MAX_STEP_MS = 30_000;

export const BYTES = [1, 2 ** 10, 2 ** 20, 2 ** 30];
export const MILLISECONDS = [1, 1000, 60_000, 3_600_000, 86_400_000];

/** The top of the value axis: at least `value`, and twice a round number of one of `units`. */
function axisMaximum(value, units) {
  const half = Math.max(1, value / 2);
  const steps = units.map((unit) => {
    const power = unit * 10 ** Math.max(0, Math.floor(Math.log10(half / unit)));
    return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= half);
  });
  const at = units.findLastIndex((unit) => unit <= half);
  // Prefer the next unit to 500 KiB or 50 s, whose doubles are not round.
  return 2 * (steps[at] * 2.1 > units[at + 1] ? units[at + 1] : steps[at]);
}

/** Labels at whole minutes between `start` and `end`. */
function timeLabels(start, end) {
  const step = [1, 2, 5].map((minutes) => minutes * 60_000).find((ms) => (end - start) / ms <= 3);
  const labels = [];
  for (let at = Math.ceil(start / step) * step; at <= end; at += step) {
    const label = h("span", {}, formatTime(at).slice(-8, -3));
    label.style.left = `${((at - start) / (end - start)) * 100}%`;
    labels.push(label);
  }
  return labels;
}

/** Split points into continuous segments. A null value is a gap. */
function splitAtGaps(points, x, y) {
  const found = [];
  let piece = null;
  for (const [index, point] of points.entries()) {
    if (point.value === null || point.at - points[index - 1]?.at > MAX_STEP_MS) piece = null;
    if (point.value === null) continue;
    if (!piece) {
      piece = [];
      found.push(piece);
    }
    piece.push([x(point.at), y(point.value)]);
  }
  return found;
}

const line = (piece) => piece.map(([x, y], at) => `${at ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}`).join("");

/** The length of the time axis. It is shorter for a new cluster, which has little history. */
export const minutesToShow = (points) =>
  Math.min(15, Math.max(2, Math.ceil((Date.now() - (points[0]?.at ?? Date.now())) / 60_000)));

/**
 * A chart with a title and the latest value. `bars` draws bars instead of a line, for event counts. `sparse` is for
 * values that exist only while there is traffic: the last one stays displayed, with its time.
 */
export class Plot {
  constructor({ title, format, bars = false, sparse = false, units = [1], sum = false, about = "" }) {
    Object.assign(this, { format, bars, sparse, units, sum, title });
    this.points = [];
    this.valueAxis = h("div", { class: "value-axis", "aria-hidden": "true" });
    this.timeAxis = h("div", { class: "time-axis", "aria-hidden": "true" });
    this.value = h("span", { class: "value" }, "–");
    this.when = h("span", { class: "when" });
    this.cursor = h("span", { class: "cursor", hidden: true });
    this.area = svg("path", { class: "area" });
    this.line = svg("path", { class: "line" });
    this.dots = svg("path", { class: "line dots" });
    this.drawing = svg(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      this.area,
      this.line,
      this.dots,
    );
    this.frame = h(
      "div",
      {
        class: "frame",
        tabIndex: 0,
        role: "img",
        on: {
          pointermove: (event) =>
            this.showValueAt((event.clientX - this.frame.getBoundingClientRect().left) / this.frame.clientWidth),
          pointerleave: () => this.showValueAt(null),
          blur: () => this.showValueAt(null),
          keydown: (event) => this.step(event),
        },
      },
      this.drawing,
      this.cursor,
    );
    this.node = h(
      "figure",
      { class: "plot" },
      h("figcaption", { title: about }, h("span", { class: "name" }, title), this.value, this.when),
      this.valueAxis,
      this.frame,
      this.timeAxis,
    );
  }

  /** Draw `[{at: ms, value: number or null}]`, ordered oldest first. If `isStale`, the current value is unknown. */
  set(points, isStale = false) {
    this.isStale = isStale;
    this.end = Math.max(Date.now(), points.at(-1)?.at ?? 0);
    this.minutes = minutesToShow(points);
    this.start = this.end - this.minutes * 60_000;
    this.points = points.filter((point) => point.at >= this.start);
    const highest = Math.max(0, ...this.points.map((point) => point.value ?? 0));
    const top = axisMaximum(highest, this.units);
    const x = (at) => ((at - this.start) / (this.end - this.start)) * WIDTH;
    const y = (value) => HEIGHT - (value / top) * HEIGHT;
    if (this.bars) {
      const bar = (point) => `M${x(point.at).toFixed(1)} ${HEIGHT}V${y(point.value).toFixed(1)}`;
      this.line.setAttribute("d", this.points.filter((point) => point.value).map(bar).join(""));
      this.line.classList.add("bars");
    } else {
      const found = splitAtGaps(this.points, x, y);
      this.line.setAttribute("d", found.map(line).join(""));
      // A point without neighbours makes no line.
      this.dots.setAttribute(
        "d",
        found.filter((piece) => piece.length === 1).map((piece) => `${line(piece)}h0.01`).join(""),
      );
      this.area.setAttribute("d", found.map((piece) => `${line(piece)}V${HEIGHT}H${piece[0][0].toFixed(1)}Z`).join(""));
    }
    if (this.sparse) this.points = this.points.filter((point) => point.value !== null);
    setChildren(
      this.valueAxis,
      [top, top / 2, 0].map((value) => h("span", {}, value ? highest > 0 && this.format(value) : "0")),
    );
    this.timeAxis.replaceChildren(...timeLabels(this.start, this.end));
    this.frame.setAttribute(
      "aria-label",
      `${this.title}: now ${this.newest()}, highest ${this.format(highest)} in ${this.minutes} minutes`,
    );
    if (this.cursor.hidden) this.showValueAt(null);
  }

  newest() {
    if (this.isStale) return "unknown";
    if (this.sum) return this.format(this.points.reduce((total, point) => total + (point.value ?? 0), 0));
    const last = this.points.at(-1);
    return last ? this.format(last.value) : "–";
  }

  nearestTo(at) {
    const distance = (point) => Math.abs(point.at - at);
    return this.points.reduce((best, point) => (!best || distance(point) < distance(best) ? point : best), null);
  }

  showValueAt(share) {
    const nearest = share === null ? null : this.nearestTo(this.start + share * (this.end - this.start));
    this.at = nearest;
    this.cursor.hidden = !nearest;
    const last = this.points.at(-1);
    const isOld = !this.isStale && !this.sum && this.end - last?.at > MAX_STEP_MS;
    if (nearest) setChildren(this.when, formatTime(nearest.at));
    else setChildren(this.when, isOld ? `at ${formatTime(last.at)}` : "");
    setChildren(this.value, nearest ? this.format(nearest.value) : this.newest());
    if (nearest) this.cursor.style.left = `${((nearest.at - this.start) / (this.end - this.start)) * 100}%`;
  }

  step(event) {
    const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!direction || !this.points.length) return;
    event.preventDefault();
    const at = this.at ? this.points.indexOf(this.at) : this.points.length;
    const next = this.points[Math.max(0, Math.min(this.points.length - 1, at + direction))];
    this.showValueAt((next.at - this.start) / (this.end - this.start));
  }
}

/** A small line chart for a table cell. */
export function sparkline(values) {
  const top = Math.max(1, ...values);
  const step = 100 / Math.max(1, values.length - 1);
  const piece = values.map((value, at) => [at * step, 22 - (value / top) * 20]);
  return svg("svg", {
    class: "spark",
    viewBox: "0 0 100 24",
    preserveAspectRatio: "none",
    role: "img",
    "aria-label": values.length ? `from ${values[0]} to ${values.at(-1)}` : "no trend yet",
  }, values.length > 1 ? svg("path", { d: line(piece) }) : null);
}
