// Recent metrics, aggregated over brokers.
import { h, setChildren } from "./dom.js";
import { formatTime } from "./format.js";
import { get } from "./live.js";

const SUMMED = ["received_bytes", "received_records", "sent_bytes", "requests", "errors"];
/** A smaller difference between a sample's time and this clock may only be a delay. */
const SKEW_MS = 30_000;
/** Each broker keeps its samples for 15 minutes; a few are missing after a delay. */
const KEPT_MS = 14 * 60_000;
const UPDATE_SECONDS = 10;

/** The metric samples of all brokers, grouped by sampling time. */
export class History {
  constructor() {
    this.slots = new Map();
    this.step = 2000;
    this.aheadMs = new Map();
    this.times = [];
    this.note = h("p", { class: "quiet gaps" });
  }

  /** Return the handlers with which a page keeps the history current. They load all of it first, and after a gap. */
  handlers(page, draw) {
    let updatedAt = 0;
    const loadAll = async () => {
      this.add(await page.load(() => get("/v1/history")));
      this.noteGaps();
      draw();
    };
    return {
      [`/v1/history?last=${UPDATE_SECONDS}`]: (response) => {
        const brokers = response.brokers.map((broker) => broker.broker_id).join();
        if (Date.now() - updatedAt > UPDATE_SECONDS * 1000 - 2 * this.step || brokers !== this.brokers) {
          page.run(loadAll);
        }
        [updatedAt, this.brokers] = [Date.now(), brokers];
        this.add(response);
        if (this.note.firstChild) this.noteGaps();
        draw();
      },
    };
  }

  /** Name the brokers whose samples begin late. A broker loses them when it restarts. */
  noteGaps() {
    const firstAt = new Map();
    for (const at of this.times) {
      for (const broker of this.slots.get(at).keys()) if (!firstAt.has(broker)) firstAt.set(broker, at);
    }
    const late = [...firstAt].filter(([, at]) => at > Date.now() - KEPT_MS).sort(([a], [b]) => a - b);
    const starts = late.map(([broker, at]) => `broker ${broker} before ${formatTime(at)}`).join(", ");
    setChildren(
      this.note,
      starts && `A broker's samples begin when it starts, so the charts lack any traffic of ${starts}.`,
    );
  }

  add(response) {
    this.step = response.sample_ms || this.step;
    const newest = [];
    for (const broker of response.brokers.filter(({ samples }) => samples.length)) {
      const aheadMs = this.clockAheadMs(broker);
      const slotOf = (sample) => Math.round((sample.at_ms - aheadMs) / this.step) * this.step;
      newest.push(slotOf(broker.samples.at(-1)));
      for (const sample of broker.samples) {
        const at = slotOf(sample);
        if (!this.slots.has(at)) this.slots.set(at, new Map());
        this.slots.get(at).set(broker.broker_id, sample);
      }
    }
    const cutoff = Date.now() - 20 * 60_000;
    for (const at of this.slots.keys()) if (at < cutoff) this.slots.delete(at);
    // A later slot lacks the sample of a running broker, so its sum would be too low.
    const complete = Math.min(...newest);
    this.times = [...this.slots.keys()].filter((at) => at <= complete).sort((a, b) => a - b);
  }

  /**
   * Estimate how far a broker's clock is ahead of this one. The estimate changes rarely, so that samples keep their
   * slots.
   */
  clockAheadMs({ broker_id: broker, samples }) {
    const measured = samples.at(-1).at_ms - Date.now();
    if (Math.abs(measured) < SKEW_MS) this.aheadMs.delete(broker);
    else if (Math.abs(measured - (this.aheadMs.get(broker) ?? 0)) >= SKEW_MS) {
      this.aheadMs.set(broker, Math.ceil(measured / this.step) * this.step);
    }
    return this.aheadMs.get(broker) ?? 0;
  }

  /** Return a time series: the summed rate for a counter, or else the maximum over brokers. Null means no sample. */
  points(field, brokerId = null) {
    return this.times.map((at) => {
      const entries = [...this.slots.get(at)].filter(([broker]) => brokerId === null || broker === brokerId);
      const samples = entries.map(([, sample]) => sample);
      if (SUMMED.includes(field)) {
        return {
          at,
          value: samples.length ? samples.reduce((sum, entry) => sum + entry[field] / entry.took_ms * 1000, 0) : null,
        };
      }
      const known = samples.map((entry) => entry[field]).filter((value) => value >= 0);
      return { at, value: known.length ? Math.max(...known) : null };
    });
  }
}
