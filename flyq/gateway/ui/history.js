// Recent metrics, aggregated over brokers.
import { get } from "./live.js";

const SUMMED = ["received_bytes", "received_records", "sent_bytes", "requests", "errors"];
/** A smaller difference between a sample's time and this clock may only be a delay. */
const SKEW_MS = 30_000;

/** The metric samples of all brokers, grouped by sampling time. */
export class History {
  constructor() {
    this.slots = new Map();
    this.step = 2000;
    this.aheadMs = new Map();
  }

  async load() {
    this.add(await get("/v1/history"));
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

  /** Estimate how far a broker's clock is ahead of this one. The estimate changes rarely, so that samples keep their slots. */
  clockAheadMs({ broker_id: broker, samples }) {
    const measured = samples.at(-1).at_ms - Date.now();
    if (Math.abs(measured) < SKEW_MS) this.aheadMs.delete(broker);
    else if (Math.abs(measured - (this.aheadMs.get(broker) ?? 0)) >= SKEW_MS) this.aheadMs.set(broker, Math.ceil(measured / this.step) * this.step);
    return this.aheadMs.get(broker) ?? 0;
  }

  /** Return a time series: the summed rate for a counter, or else the maximum over brokers. Null means no sample. */
  points(field, brokerId = null) {
    return this.times.map((at) => {
      const samples = [...this.slots.get(at)].filter(([broker]) => brokerId === null || broker === brokerId).map(([, sample]) => sample);
      if (SUMMED.includes(field)) {
        return { at, value: samples.length ? samples.reduce((sum, entry) => sum + entry[field] / entry.took_ms * 1000, 0) : null };
      }
      const known = samples.map((entry) => entry[field]).filter((value) => value >= 0);
      return { at, value: known.length ? Math.max(...known) : null };
    });
  }
}
