// Compaction state of each replica.
import { h, pageUrl, setChildren } from "../dom.js";
import { bytes, count, formatTime, plural } from "../format.js";
import { get } from "../live.js";
import { state } from "../status.js";
import { Table } from "../table.js";

const KINDS = { running: "ok", queued: "ok", failed: "bad", due: "warn" };

export default async function compaction(page) {
  page.head("Compaction", {
    sub:
      "Topics with cleanup.policy=compact keep the newest record of each key. Each broker compacts its own replicas.",
  });
  const search = page.searchField("Search topics", show);
  const countLabel = h("span", { class: "found" });
  const brokers = new Map();
  let known = [];
  const truncatedBrokers = new Set();
  const table = new Table({
    label: "Compaction",
    key: (row) => `${row.topic_id}:${row.partition}:${row.broker}`,
    empty: "No compacted topics. To enable compaction: flyq admin topics alter NAME -c cleanup.policy=compact",
    columns: [
      {
        title: "Partition",
        wraps: true,
        of: (row) => [row.topic, row.partition],
        draw: ([topic, partition]) => h("a", { href: pageUrl(["topics", topic]) }, `${topic}-${partition}`),
        by: (row) => `${row.topic} ${String(row.partition).padStart(6, "0")} ${row.broker}`,
      },
      { title: "Broker", numeric: true, of: (row) => row.broker, by: (row) => row.broker },
      {
        title: "State",
        of: (row) => [row.error ? "failed" : row.state, row.error ? row.error.message : row.reason],
        draw: ([name, why]) => state(KINDS[name] ?? "off", name.replaceAll("-", " "), why),
        by: (row) => row.state,
      },
      {
        title: "Dirty",
        numeric: true,
        of: (row) => [row.dirty_bytes, row.size],
        draw: ([dirty, size]) => {
          const share = h("i");
          share.style.width = `${size ? dirty / size * 100 : 0}%`;
          return [bytes(dirty), h("span", { class: "bar" }, share)];
        },
        by: (row) => row.dirty_bytes,
      },
      { title: "Size", numeric: true, of: (row) => bytes(row.size), by: (row) => row.size },
      { title: "Reclaimed", numeric: true, of: (row) => bytes(row.reclaimed_bytes), by: (row) => row.reclaimed_bytes },
      { title: "Passes", numeric: true, hideIfNarrow: true, of: (row) => count(row.passes) },
      {
        title: "Last pass",
        hideIfNarrow: true,
        of: (row) => (row.last ? formatTime(row.last.ended_ms) : "–"),
        by: (row) => row.last?.ended_ms ?? 0,
      },
    ],
  });
  function show() {
    if (!brokers.size) return;
    const word = search.value.trim().toLowerCase();
    const all = [...brokers.values()].flat();
    const rows = all.filter((row) => row.topic.toLowerCase().includes(word));
    rows.sort((a, b) => a.topic.localeCompare(b.topic) || a.partition - b.partition || a.broker - b.broker);
    setChildren(countLabel, plural(rows.length, "replica"), truncatedBrokers.size > 0 && " (list truncated)");
    table.setPartial(truncatedBrokers.size > 0 || brokers.size < known.length);
    table.set(rows);
  }
  page.cleanups.push(() => table.close());
  page.node.append(h("div", { class: "tools" }, search, countLabel), table.node);
  ({ brokers: known } = await page.load(() => get("/v1/brokers")));
  const handlers = {};
  for (const { broker_id: id } of known) {
    handlers[`/v1/compaction?compacted=1&broker=${id}`] = (response) => {
      if (response.next_page) truncatedBrokers.add(id);
      else truncatedBrokers.delete(id);
      brokers.set(id, response.partitions.map((row) => ({ ...row, broker: id })));
      show();
    };
  }
  page.follow(handlers, 2);
}
