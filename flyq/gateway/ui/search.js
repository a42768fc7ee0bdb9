// Search a topic in as many bounded requests as it takes, and track how much of it has been searched.
import { get } from "./live.js";

/** The most partitions that one request for records may select. */
const PARTITIONS_PER_REQUEST = 64;

/** The order of matches, as in the broker and the commands: of equal times, the lower partition comes first. */
const compare = (a, b) => a.rank - b.rank || a.record.partition - b.record.partition;

export const idOf = (record) => `${record.partition}:${record.offset}`;

/** Partitions that share a cursor. `last` is the last match of its latest response. */
class Source {
  constructor(partitions) {
    Object.assign(this, { partitions, cursor: "", requests: 0, more: true, timedOut: false, last: null });
  }
}

/**
 * The matches of one query, in display order. `request` has the `path` of the route, its `parameters`, and `partition`,
 * which is null for all. Partitions are merged by timestamp.
 */
export class Search {
  constructor(request, partitionCount, wanted) {
    this.request = request;
    this.isLookup = request.path.endsWith("/lookup");
    this.backwards = this.isLookup || request.parameters.has("backwards");
    this.wanted = wanted;
    this.sources = [];
    this.matches = [];
    this.kept = [];
    /**
     * For each partition in the search: its offsets, the number that remain (null if unknown), and what could not be
     * read.
     */
    this.states = new Map();
    if (request.partition === null) this.cover(partitionCount);
    else this.start([request.partition]);
  }

  get records() {
    return [...this.matches, ...this.kept].sort(compare).slice(0, this.wanted).map((match) => match.record);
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

  /** Keep the matches of an earlier search in the partitions that this one has not read as far as it needs. */
  keepUnread(earlier) {
    const unread = new Set([
      ...this.unavailable.map((state) => state.partition),
      ...this.sources.filter((source) => this.needs(source)).flatMap((source) => source.partitions),
    ]);
    const known = new Set(this.matches.map((match) => idOf(match.record)));
    const missing = ({ record }) => unread.has(record.partition) && !known.has(idOf(record));
    this.kept = [...earlier.kept, ...earlier.matches].sort(compare).filter(missing).slice(0, this.wanted);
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
    this.start(added);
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
    for (let at = 0; at < partitions.length; at += PARTITIONS_PER_REQUEST) {
      this.sources.push(new Source(partitions.slice(at, at + PARTITIONS_PER_REQUEST)));
    }
  }

  needs(source) {
    const last = this.matches[this.wanted - 1];
    return source.more && (!last || source.timedOut || !source.last || compare(source.last, last) < 0);
  }

  url(source) {
    const query = new URLSearchParams(this.request.parameters);
    query.set("partial", "1");
    query.set("monitoring", "1");
    query.set("partition", source.partitions.join(","));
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
      if (state.undecoded) state.undecoded.records &&= entry.records && state.undecoded.records + entry.records;
      else state.undecoded = entry;
    }
    Object.assign(source, {
      cursor: response.cursor,
      requests: source.requests + 1,
      more: response.more ?? response.cursor !== "",
      timedOut: response.timed_out,
    });
    // Only the latest response counts: one that timed out may have omitted partitions with earlier records.
    source.last = null;
    for (const record of response.records) {
      // A rank never falls within a partition, so its records stay in offset order whatever their timestamps.
      const state = this.states.get(record.partition);
      state.rank = Math.max(state.rank, this.backwards ? -record.timestamp : record.timestamp);
      const match = { record, rank: state.rank };
      if (!source.last || compare(source.last, match) < 0) source.last = match;
      this.matches.push(match);
    }
    this.matches.sort(compare);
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

  /** A lookup's cursor lists the partitions that are unfinished. */
  advanceLookup(source, { cursor }) {
    const unfinished = cursor.match(/\d+(?=:)/g)?.map(Number) ?? [];
    for (const state of source.partitions.map((partition) => this.states.get(partition))) {
      if (state.failure === null && !unfinished.includes(state.partition)) state.remaining = 0;
    }
  }
}
