// A topic's partitions and configuration.
import { h, put, to } from "../dom.js";
import { bytes, clock, count, duration, many } from "../format.js";
import { GROUP_COLUMNS } from "../lag.js";
import { get } from "../live.js";
import { replicas } from "../replicas.js";
import { facts, notice, problem, state, troubles } from "../status.js";
import { Table } from "../table.js";

/** An index that is no further behind than that has no gap: it is at work. */
const SOON_MS = 10_000;

/** Partitions that one answer has for certain. */
const PAGE = 450;

const GROUPS_REFRESH_MS = 5000;

const SEGMENTS = [
  { title: "Segment", of: (row) => count(row.base_offset) },
  { title: "Offsets", num: true, of: (row) => count(row.next_offset - row.base_offset) },
  { title: "Size", num: true, of: (row) => bytes(row.size) },
  { title: "Newest record", low: true, of: (row) => clock(row.max_timestamp) },
  { title: "Index entries", num: true, of: (row) => count(row.index_entries) },
  { title: "Indexed", low: true, of: (row) => [row.index_strategy, row.stale], draw: ([strategy, stale]) => (stale ? state("warn", `${strategy}, rebuild pending`) : strategy) },
  { title: "", of: (row) => (row.sealed ? "sealed" : "active") },
];

const INDEXES = [
  { title: "Index", of: (row) => row.kind },
  { title: "Entries", num: true, of: (row) => count(row.entries) },
  { title: "Size", num: true, of: (row) => bytes(row.size) },
  { title: "Per 1,000 records", num: true, low: true, of: (row) => row.entries_per_1000_records.toFixed(1) },
  { title: "Not yet indexed", of: (row) => [row.stale_records, row.stale_ms], draw: ([records, ms]) => (records > 0 ? `${many(records, "record")}, ${duration(ms)}` : "none") },
  { title: "Gaps", of: (row) => (row.gap_count === 1 && row.stale_ms < SOON_MS ? [0] : [row.gap_count, row.gaps[0]?.reason]), draw: ([gaps, why]) => (gaps ? state("warn", `${count(gaps)}: ${why}`, why) : "none") },
];

/** Details of one partition, loaded on demand. */
async function details(node, one) {
  const path = `/v1/topics/${encodeURIComponent(one.topic)}`;
  const from = one.partition ? `&after=${encodeURIComponent(`${one.topic}:${one.partition - 1}`)}` : "";
  try {
    const [logs, indexes] = await Promise.all([
      get(`${path}/partitions?segments=1${from}`),
      get(`${path}/indexes?${one.leader === null ? "" : `broker=${one.leader}`}${from}`),
    ]);
    const log = logs.partitions.find((row) => row.partition === one.partition);
    const segments = new Table({ label: "Segments", columns: SEGMENTS, key: (row) => row.base_offset });
    const built = new Table({ label: "Indexes", columns: INDEXES, key: (row) => row.kind });
    segments.set([...(log?.segments ?? [])].reverse().slice(0, 100));
    built.set(indexes.indexes.filter((row) => row.partition === one.partition));
    put(node, h("h2", {}, `Partition ${one.partition}`), segments.node, h("br"), built.node);
    for (const table of [segments, built]) table.close();
  } catch (error) {
    put(node, problem(error));
  }
}

/** The topic's groups. They are polled, because the list can span pages and costs a fetch per partition. */
function groupsOf(page, path) {
  const table = new Table({ label: "Groups", key: (row) => row.path, columns: GROUP_COLUMNS, empty: "No group consumes this topic." });
  const failure = h("div");
  let loading = false;
  async function load() {
    if (loading || document.hidden) return;
    loading = true;
    try {
      const rows = [];
      let after = "";
      do {
        const response = await get(`${path}/groups?after=${after}`);
        rows.push(...response.groups);
        after = response.next_page; // already percent-encoded
      } while (after);
      table.set(rows);
      put(failure);
    } catch (error) {
      put(failure, problem(error));
    }
    loading = false;
  }
  const timer = setInterval(load, GROUPS_REFRESH_MS);
  page.ends.push(() => { clearInterval(timer); table.close(); });
  load();
  return h("div", {}, failure, table.node);
}

export default async function topic(page) {
  const name = page.path[1];
  page.head(name, { back: ["#/topics", "Topics"], actions: [h("a", { class: "button main", href: to(["messages", name]) }, "Messages")] });
  const path = `/v1/topics/${encodeURIComponent(name)}`;
  const logs = new Map();
  const open = new Map();
  const rows = [];
  let wait = 0;
  const of = (row) => logs.get(row.partition);
  const toggle = (partition) => {
    if (!open.delete(partition)) {
      const node = h("div", {}, notice("Loading"));
      open.set(partition, node);
      details(node, rows.find((row) => row.partition === partition));
    }
    table.draw();
  };
  const behind = (row) => row.followers.map((one) => [one.broker_id, one.lag_records, one.caught_up_ms]);
  const table = new Table({
    label: "Partitions", key: (row) => row.partition, open: (row) => open.get(row.partition),
    seen: (there) => { clearTimeout(wait); wait = setTimeout(() => follow(there), wait ? 120 : 0); },
    columns: [
      { title: "Partition", of: (row) => [row.partition, open.has(row.partition)], draw: ([partition, is]) => h("button", { type: "button", class: "plain", "aria-expanded": String(is), title: "Segments and indexes", on: { click: () => toggle(partition) } }, `${is ? "\u25be" : "\u25b8"} ${partition}`), by: (row) => row.partition },
      { title: "Replicas", of: (row) => [row.leader, row.replicas, row.isr], draw: (_, row) => replicas(row) },
      { title: "Epoch", num: true, low: true, of: (row) => row.leader_epoch },
      { title: "Start offset", num: true, low: true, of: (row) => count(of(row)?.watermarks.low ?? null) },
      { title: "High watermark", num: true, of: (row) => count(of(row)?.watermarks.high ?? row.high_watermark), by: (row) => of(row)?.watermarks.high ?? 0 },
      { title: "Replica lag", num: true, of: behind, draw: (found) => {
        const lag = Math.max(0, ...found.map(([, records]) => records));
        const text = found.map(([broker, records, ms]) => `broker ${broker}: ${records < 0 ? "unknown" : many(records, "record")}${ms > 1000 ? `, ${duration(ms)}` : ""}`).join("\n");
        return h("span", { title: text }, found.some(([, records]) => records < 0) ? "unknown" : count(lag));
      }, by: (row) => Math.max(0, ...row.followers.map((one) => one.lag_records)) },
      { title: "Size", num: true, of: (row) => bytes(of(row)?.size ?? null), by: (row) => of(row)?.size ?? 0 },
      { title: "Segments", num: true, low: true, of: (row) => count(of(row)?.segment_count ?? null) },
      { title: "Index / MiB", num: true, low: true, of: (row) => (of(row) ? of(row).index.entries_per_mib.toFixed(0) : "–") },
      { title: "State", of: (row) => row.problems, draw: troubles },
    ],
  });
  const settings = h("div");
  page.ends.push(() => { clearTimeout(wait); table.close(); });
  page.node.append(table.node, h("h2", {}, "Groups"), groupsOf(page, path), h("h2", {}, "Settings"), settings);
  const sum = (field) => [...logs.values()].reduce((total, log) => total + field(log), 0);
  // what leaders know is asked for the partitions on the screen: there may be thousands
  function follow(there) {
    const first = Math.min(...there.map((row) => row.partition));
    const after = rows.length > PAGE && first > 0 ? `after=${encodeURIComponent(`${name}:${first - 1}`)}` : "";
    page.follow({
      [`${path}/partitions/health?leaders=1&${after}`]: (answer) => {
        for (const one of answer.partitions) rows[one.partition] = one;
        table.set(rows);
      },
      [`${path}/partitions?${after}`]: (answer) => {
        for (const log of answer.partitions) logs.set(log.partition, log);
        table.draw();
        put(page.sub, [many(rows.length, "partition"), ...(logs.size >= rows.length ? [many(sum((log) => Math.max(0, log.watermarks.high - log.watermarks.low)), "offset"), bytes(sum((log) => log.size))] : [])].join(" · "));
      },
    });
  }
  const { configs, partitions } = await get(path);
  rows.push(...partitions.map((one) => ({ topic: name, followers: [], problems: [], high_watermark: -1, ...one })));
  table.set(rows);
  const entries = Object.entries(configs);
  const set = entries.filter(([, one]) => one.origin !== "default");
  const line = ([key, one]) => [h("code", {}, key), [one.value || "–", one.origin !== "default" && h("span", { class: "quiet" }, ` (${one.origin})`)]];
  put(settings, set.length ? facts(set.map(line)) : h("p", { class: "quiet" }, "All settings have their defaults."), h("details", {}, h("summary", {}, "All settings"), facts(entries.map(line))));
}
