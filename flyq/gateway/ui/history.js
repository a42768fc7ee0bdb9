// Recent metrics, aggregated over brokers.
import { get } from "./live.js";

const SUMMED = ["received_bytes", "received_records", "sent_bytes", "requests", "errors"];

/** The metric samples of all brokers, grouped by sampling time. */
export class History {
  constructor() {
    this.slots = new Map();
    this.step = 2000;
  }

  async load() {
    this.add(await get("/v1/history"));
  }

  add(response) {
    this.step = response.sample_ms || this.step;
    for (const broker of response.brokers) {
      for (const sample of broker.samples) {
        const at = Math.round(sample.at_ms / this.step) * this.step;
        if (!this.slots.has(at)) this.slots.set(at, new Map());
        this.slots.get(at).set(broker.broker_id, sample);
      }
    }
    const cutoff = Date.now() - 20 * 60_000;
    for (const at of this.slots.keys()) if (at < cutoff) this.slots.delete(at);
    this.times = [...this.slots.keys()].sort((a, b) => a - b);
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
