// Search a topic in as many bounded requests as it takes, and track how much of it has been searched.
import { get } from "./live.js";

/** The most partitions that one request for records may select. */
const PARTITIONS_PER_REQUEST = 64;

/** Partitions that share a cursor. With `partitions` null, it is an index lookup in the whole topic. */
class Source {
  constructor(partitions, parameters) {
    Object.assign(this, {
      partitions,
      parameters,
      cursor: "",
      requests: 0,
      more: true,
      timedOut: false,
      lastRank: -Infinity,
    });
  }
}

/**
 * The matches of one query, in display order. `request` has the `path` of the route, its `parameters`, and `partition`,
 * which is null for all. A lookup keeps the order of the responses; other records are merged by timestamp.
 */
export class Search {
  constructor(request, partitionCount, wanted) {
    this.request = request;
    this.isLookup = request.path.endsWith("/lookup");
    this.backwards = request.parameters.has("backwards");
    this.wanted = wanted;
    this.sources = [];
    this.matches = [];
    /**
     * For each partition in the search: its offsets, the number that remain (null if unknown), and what could not be
     * read.
     */
    this.states = new Map();
    if (request.partition !== null) {
      this.start([request.partition]);
      return;
    }
    if (this.isLookup) this.addSources(null);
    this.cover(partitionCount);
  }

  get records() {
    return this.matches.slice(0, this.wanted).map((match) => match.record);
  }

  get ranges() {
    return [...this.states.values()];
  }

  get unavailable() {
    return this.ranges.filter((state) => state.failure !== null);
  }

  get heldBack() {
    return this.ranges.map((state) => state.heldBack).filter(Boolean);
  }

  /** For each partition with records that could not be decoded: their number (null if unknown), and the first one. */
  get undecoded() {
    return this.ranges.map((state) => state.undecoded).filter(Boolean);
  }

  /** Whether further requests could still change `records`. */
  get isUnfinished() {
    return this.sources.some((source) => this.needs(source));
  }

  /** Whether there may be matches after `records`. */
  get hasMore() {
    return this.matches.length > this.wanted || this.sources.some((source) => source.more);
  }

  /** Send requests while they are needed. After `ms`, only partitions that have had no request yet get one. */
  async run(ms, isCancelled, onProgress = () => {}) {
    const deadline = performance.now() + ms;
    while (!isCancelled()) {
      const [source] = this.sources.filter((each) => this.needs(each)).sort((a, b) => a.requests - b.requests);
      if (!source || (source.requests > 0 && performance.now() >= deadline)) return;
      const response = await get(this.url(source));
      if (isCancelled()) return;
      this.add(source, response);
      onProgress();
    }
  }

  /** Return a new search with the same query. */
  again() {
    return new Search(this.request, this.states.size, this.wanted);
  }

  /** Search the partitions that failed from the beginning again. */
  retry() {
    const failed = new Set(this.unavailable.map((state) => state.partition));
    this.matches = this.matches.filter((match) => !failed.has(match.record.partition));
    this.start([...failed]);
  }

  /** Include all of the topic's partitions, whose number can grow while the page is open. */
  cover(partitionCount) {
    const added = Array.from({ length: partitionCount - this.states.size }, (_, index) => this.states.size + index);
    if (this.isLookup) this.reset(added);
    else this.start(added);
  }

  reset(partitions) {
    for (const partition of partitions) {
      this.states.set(partition, {
        partition,
        low: 0,
        remaining: null,
        failure: null,
        heldBack: null,
        undecoded: null,
        rank: -Infinity,
      });
    }
  }

  start(partitions) {
    this.reset(partitions);
    const size = this.isLookup ? 1 : PARTITIONS_PER_REQUEST;
    for (let at = 0; at < partitions.length; at += size) this.addSources(partitions.slice(at, at + size));
  }

  /** A lookup takes one value, so text that could also be displayed bytes needs two. */
  addSources(partitions) {
    const { parameters } = this.request;
    const without = (omitted) => [...parameters].filter(([name]) => name !== omitted);
    const queries = this.isLookup && parameters.has("value_hex")
      ? [without("value_hex"), without("value")]
      : [parameters];
    this.sources.push(...queries.map((query) => new Source(partitions, query)));
  }

  needs(source) {
    const last = this.matches[this.wanted - 1];
    return source.more && (!last || source.timedOut || source.lastRank < last.rank);
  }

  url(source) {
    const query = new URLSearchParams(source.parameters);
    query.set("partial", "1");
    if (source.partitions) query.set("partition", source.partitions.join(","));
    if (source.cursor) query.set("cursor", source.cursor);
    return `${this.request.path}?${query}`;
  }

  add(source, response) {
    if (this.request.partition === null) this.cover(response.partition_count);
    if (this.isLookup) this.advanceLookup(source, response);
    else this.advance(response);
    for (const { partition, reason } of response.unavailable) {
      Object.assign(this.states.get(partition), { remaining: null, failure: reason });
    }
    this.noteTransactions(source, response);
    for (const entry of response.undecoded ?? []) {
      const state = this.states.get(entry.partition);
      if (state.undecoded) state.undecoded.records &&= state.undecoded.records + entry.records;
      else state.undecoded = entry;
    }
    Object.assign(source, {
      cursor: response.cursor,
      requests: source.requests + 1,
      more: response.more ?? response.cursor !== "",
      timedOut: response.timed_out,
    });
    // Only the latest response counts: one that timed out may have omitted partitions with earlier records.
    source.lastRank = -Infinity;
    for (const record of response.records) {
      // A rank never falls within a partition, so its records stay in offset order whatever their timestamps.
      const state = this.states.get(record.partition);
      state.rank = this.isLookup ? 0 : Math.max(state.rank, this.backwards ? -record.timestamp : record.timestamp);
      source.lastRank = Math.max(source.lastRank, state.rank);
      this.matches.push({ record, rank: state.rank });
    }
    this.matches.sort((a, b) => a.rank - b.rank);
  }

  /** The first response fixes where a backward search ends, and the latest where a forward search does. */
  noteTransactions(source, { partitions = [], held_back: heldBack = [] }) {
    if (this.backwards && source.requests > 0) return;
    for (const { partition } of partitions) this.states.get(partition).heldBack = null;
    for (const entry of heldBack) this.states.get(entry.partition).heldBack = entry;
  }

  advance({ cursor, partitions }) {
    const offsets = new Map(cursor.split(",").map((part) => part.split(":").map(Number)));
    for (const { partition, low, high } of partitions) {
      const offset = offsets.get(partition);
      Object.assign(this.states.get(partition), {
        low,
        remaining: Math.max(0, this.backwards ? offset - low : high - offset),
      });
    }
  }

  /** A lookup searches the partitions in order, and its cursor starts with the current one. */
  advanceLookup(source, { cursor }) {
    const [first, end] = [parseInt(source.cursor || "0", 10), cursor ? parseInt(cursor, 10) : Infinity];
    for (const partition of source.partitions ?? this.states.keys()) {
      if (first <= partition && partition < end) this.states.get(partition).remaining = 0;
    }
  }
}
