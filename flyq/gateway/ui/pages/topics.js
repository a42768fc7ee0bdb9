// The topic list. Log details are requested only for visible rows.
import { h, put, to } from "../dom.js";
import { bytes, bytesPerSecond, count, many } from "../format.js";
import { getAll } from "../live.js";
import { state } from "../status.js";
import { Table } from "../table.js";

export const AT_ONCE = 60;
/** Topics whose partitions fit one answer. */
export const ROOM = 450;

/** Names for one request, limited by the response size and the URL length. */
export function ask(rows) {
  let room = ROOM;
  let letters = 5000;
  return rows.slice(0, AT_ONCE).filter((row) => {
    if (row.partitions > room || row.name.length + 3 > letters) return false;
    room -= row.partitions;
    letters -= row.name.length + 3;
    return true;
  }).map((row) => row.name);
}

/** A list of topics that can be searched; `found(rows)` hears the rows that are to be shown. */
export function picker(page, found, { problems = false } = {}) {
  const number = h("span", { class: "found", "aria-live": "polite" });
  const search = h("input", { type: "search", class: "search", placeholder: "Search topics  ( / )", "aria-label": "Search topics", value: page.query.get("q") ?? "", on: { input: () => show() } });
  const only = h("input", { type: "checkbox", checked: problems || page.query.has("problems"), on: { change: () => show() } });
  const internal = h("input", { type: "checkbox", on: { change: () => show() } });
  let all = [];
  const unwell = (row) => row.leaderless + row.under_replicated > 0;
  function show() {
    const words = search.value.trim().toLowerCase().split(/\s+/);
    const rows = all.filter((row) => words.every((word) => row.name.toLowerCase().includes(word)) && (!only.checked || unwell(row)) && (internal.checked || row.name !== "__consumer_offsets"));
    put(number, rows.length === all.length ? many(all.length, "topic") : `${count(rows.length)} of ${many(all.length, "topic")}`);
    found(rows);
  }
  const tools = h("div", { class: "tools" }, search, h("label", {}, only, "With problems"), h("label", {}, internal, "Show internal topics"), number);
  const load = async () => { all = await getAll("/v1/topics", "topics"); show(); };
  return { tools, load };
}

/** How a topic is, as metadata has it. */
export const summary = ([leaderless, behind]) => (leaderless ? state("bad", `${count(leaderless)} without leader`) : behind ? state("warn", `${count(behind)} under-replicated`) : state("ok", "in sync"));

/** Offset range, size and write rate of topics. Compaction leaves gaps, so the range is not a record count. */
class Sizes {
  constructor() { this.known = new Map(); }

  add(partitions) {
    const now = performance.now();
    const sums = new Map();
    for (const one of partitions) {
      const sum = sums.get(one.topic) ?? { records: 0, size: 0, end: 0, at: now };
      sum.records += Math.max(0, one.watermarks.high - one.watermarks.low);
      sum.end += Math.max(0, one.watermarks.log_end);
      sum.size += one.size;
      sums.set(one.topic, sum);
    }
    for (const [topic, sum] of sums) {
      const before = this.known.get(topic);
      const written = before ? Math.max(0, sum.end - before.end) / (now - before.at) * 1000 : null;
      const speed = written === null ? null : written * (sum.records ? sum.size / sum.records : 0);
      this.known.set(topic, { ...sum, speed: before?.speed != null && speed !== null ? before.speed * 0.6 + speed * 0.4 : speed });
    }
  }
}

export default async function topics(page) {
  page.head("Topics");
  const sizes = new Sizes();
  const of = (field) => (row) => sizes.known.get(row.name)?.[field] ?? null;
  const { tools, load } = picker(page, (rows) => table.set(rows));
  let wait = 0;
  const table = new Table({
    label: "Topics", key: (row) => row.name, empty: "No matching topics. To create one: flyq admin topics create NAME",
    columns: [
      { title: "Topic", of: (row) => row.name, draw: (name) => h("a", { href: to(["topics", name]), title: name }, name), by: (row) => row.name },
      { title: "Partitions", num: true, of: (row) => count(row.partitions), by: (row) => row.partitions },
      { title: "Replicas", num: true, low: true, of: (row) => row.replicas, by: (row) => row.replicas },
      { title: "State", of: (row) => [row.leaderless, row.under_replicated], draw: summary, by: (row) => row.leaderless * 1e6 + row.under_replicated },
      { title: "Offsets", num: true, low: true, of: (row) => count(of("records")(row)) },
      { title: "Size", num: true, of: (row) => bytes(of("size")(row)) },
      { title: "Bytes in", num: true, of: (row) => bytesPerSecond(of("speed")(row)) },
    ],
    seen: (rows) => { clearTimeout(wait); wait = setTimeout(() => follow(rows), wait ? 120 : 0); },
  });
  let index = null;
  const follow = (rows) => {
    const names = ask(rows);
    page.follow({
      "/v1/cluster": (cluster) => {
        const mark = `${cluster.topics} ${cluster.partitions} ${cluster.leaderless} ${cluster.under_replicated}`;
        if (index !== null && index !== mark) page.run(load);
        index = mark;
      },
      ...(names.length ? { [`/v1/partitions?topics=${names.join(",")}`]: (answer) => { sizes.add(answer.partitions); table.draw(); } } : {}),
    }, 2);
  };
  page.ends.push(() => { clearTimeout(wait); table.close(); });
  page.node.append(tools, table.node);
  await load();
  if (!table.rows.length) follow([]);
}
