// The topic list. Log details are requested only for visible rows.
import { h, pageUrl, setChildren } from "../dom.js";
import { bytes, bytesPerSecond, count, filtered } from "../format.js";
import { getAll } from "../live.js";
import { hidden } from "../session.js";
import { orUnknown, state } from "../status.js";
import { Table, withTier } from "../table.js";

export const MAX_TOPICS_PER_REQUEST = 60;
const MAX_REQUEST_CHARACTERS = 5000;
const MAX_REQUESTS = 3;
/** The number of partitions that always fits into one response. */
export const MAX_PARTITIONS_PER_RESPONSE = 450;
/** A rate is the average over this time, so it is zero once producers have stopped for as long. */
const RATE_MS = 7000;
const MIN_RATE_MS = 1000;
const INTERNAL_TOPICS = new Set(["__consumer_offsets", "_schemas"]);

/** Divide topics among requests, within the limits on response size and URL length. */
function inRequests(rows) {
  const requests = [];
  let [partitionsLeft, charactersLeft] = [0, 0];
  for (const row of rows.filter(({ partitions }) => partitions <= MAX_PARTITIONS_PER_RESPONSE)) {
    const length = row.name.length + 3;
    if (
      row.partitions > partitionsLeft || length > charactersLeft || requests.at(-1).length === MAX_TOPICS_PER_REQUEST
    ) {
      requests.push([]);
      [partitionsLeft, charactersLeft] = [MAX_PARTITIONS_PER_RESPONSE, MAX_REQUEST_CHARACTERS];
    }
    requests.at(-1).push(row.name);
    partitionsLeft -= row.partitions;
    charactersLeft -= length;
  }
  return requests;
}

/** Return the names for each request: of all rendered rows, or only of the nearby ones if that takes too many. */
export function topicsToRequest(rendered, nearby) {
  const all = inRequests(rendered);
  return all.length <= MAX_REQUESTS ? all : inRequests(nearby);
}

/**
 * Search and filter controls for topics. `onFilter(rows)` receives the matching topics, and `changes` are handlers that
 * keep them current.
 */
export function topicPicker(page, onFilter) {
  const countLabel = h("span", { class: "found", "aria-live": "polite" });
  const search = page.searchField("Search topics", show);
  const [problemsOnly, internal] = [page.checkbox("problems", show), page.checkbox("internal", show)];
  let all = null;
  const hasProblems = (row) => row.leaderless + row.under_replicated > 0;
  function show() {
    if (!all) return;
    const words = search.value.trim().toLowerCase().split(/\s+/);
    const rows = all
      .filter((row) => words.every((word) => row.name.toLowerCase().includes(word)))
      .filter((row) => !problemsOnly.checked || hasProblems(row))
      .filter((row) => internal.checked || !INTERNAL_TOPICS.has(row.name));
    setChildren(countLabel, filtered(rows.length, all.length, "topic"));
    onFilter(rows);
  }
  const tools = h(
    "div",
    { class: "tools" },
    search,
    h("label", {}, problemsOnly, "With problems"),
    h("label", {}, internal, "Show internal topics"),
    countLabel,
  );
  const load = async () => {
    all = await page.load(() => getAll("/v1/topics", "topics"));
    show();
  };
  let lastSummary = null;
  function loadIfChanged(summary) {
    if (summary !== lastSummary) page.run(load);
    lastSummary = summary;
  }
  // The cluster's totals are much smaller than the list.
  const onTotals = (cluster) =>
    loadIfChanged(`${cluster.topics} ${cluster.partitions} ${cluster.leaderless} ${cluster.under_replicated}`);
  const onList = (response) => loadIfChanged(JSON.stringify(response));
  const changes = hidden.has("cluster") ? { "/v1/topics": onList } : { "/v1/cluster": onTotals };
  return { tools, changes };
}

/** A status badge from a topic's counts of leaderless and under-replicated partitions. */
export function summary([leaderless, underReplicated]) {
  if (leaderless) return state("bad", `${count(leaderless)} without leader`);
  if (underReplicated) return state("warn", `${count(underReplicated)} under-replicated`);
  return state("ok", "in sync");
}

/**
 * Offset range, size and write rate of topics. Compaction leaves gaps, so the range is not a record count.
 * They are unknown while a partition is unavailable.
 */
class Sizes {
  constructor() {
    this.known = new Map();
  }

  add(partitions) {
    const now = performance.now();
    const sums = new Map();
    for (const entry of partitions) {
      const sum = sums.get(entry.topic) ?? { records: 0, size: 0, localRecords: 0, end: 0 };
      sum.records += Math.max(0, entry.watermarks.high - entry.watermarks.low);
      sum.end += Math.max(0, entry.watermarks.log_end);
      sum.size += entry.size;
      sum.localRecords += Math.max(0, entry.watermarks.high - (entry.local_start_offset ?? entry.watermarks.low));
      if (entry.remote_size !== undefined) sum.remote = (sum.remote ?? 0) + entry.remote_size;
      sums.set(entry.topic, sum);
    }
    for (const { topic } of partitions.filter((entry) => entry.error)) {
      sums.delete(topic);
      this.known.delete(topic);
    }
    for (const [topic, sum] of sums) {
      const ends = (this.known.get(topic)?.ends ?? []).filter(({ at }) => now - at < RATE_MS);
      const written = now - ends[0]?.at > MIN_RATE_MS
        ? Math.max(0, sum.end - ends[0].end) / (now - ends[0].at) * 1000
        : null;
      const speed = written === null ? null : written * (sum.localRecords ? sum.size / sum.localRecords : 0);
      this.known.set(topic, { ...sum, speed, ends: [...ends, { at: now, end: sum.end }] });
    }
  }
}

export default function topics(page) {
  page.head("Topics");
  const sizes = new Sizes();
  const sizeField = (field) => (row) => sizes.known.get(row.name)?.[field] ?? null;
  const { tools, changes } = topicPicker(page, (rows) => table.set(rows));
  const table = new Table({
    label: "Topics",
    key: (row) => row.name,
    empty: "No matching topics. To create one: flyq admin topics create NAME",
    columns: [
      {
        title: "Topic",
        wraps: true,
        of: (row) => row.name,
        draw: (name) => h("a", { href: pageUrl(["topics", name]), title: name }, name),
        by: (row) => row.name,
      },
      {
        title: "Partitions",
        numeric: true,
        hideIfNarrow: true,
        of: (row) => count(row.partitions),
        by: (row) => row.partitions,
      },
      { title: "Replicas", numeric: true, hideIfNarrow: true, of: (row) => row.replicas, by: (row) => row.replicas },
      {
        title: "State",
        of: (row) => page.knowsPartitions && [row.leaderless, row.under_replicated],
        draw: orUnknown(summary),
        by: (row) => row.leaderless * 1e6 + row.under_replicated,
      },
      { title: "Offsets", numeric: true, hideIfNarrow: true, of: (row) => count(sizeField("records")(row)) },
      {
        title: "Size",
        numeric: true,
        of: (row) => [sizeField("size")(row), sizes.known.get(row.name)?.remote],
        draw: withTier(bytes, "remote"),
      },
      {
        title: "Bytes in",
        numeric: true,
        of: (row) => (page.isStale ? "unknown" : bytesPerSecond(sizeField("speed")(row))),
      },
    ],
    onVisibleRows: (rendered, nearby) => page.followSoon(handlersFor(topicsToRequest(rendered, nearby)), 2),
  });
  page.onStatusChange = () => table.draw();
  function handlersFor(requests) {
    const handlers = { ...changes };
    for (const names of requests) {
      handlers[`/v1/partitions?topics=${names.join(",")}`] = (response) => {
        sizes.add(response.partitions);
        table.draw();
      };
    }
    return handlers;
  }
  page.cleanups.push(() => table.close());
  page.node.append(tools, table.node);
  page.follow(changes, 2);
}
