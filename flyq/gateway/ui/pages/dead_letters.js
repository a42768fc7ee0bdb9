// Dead-letter topics and their waiting letters.
import { h, pageUrl } from "../dom.js";
import { count, duration } from "../format.js";
import { state } from "../status.js";
import { Table } from "../table.js";

export default function deadLetters(page) {
  page.head("Dead letters", { sub: "Failed records wait here until they are replayed or discarded." });
  const table = new Table({
    label: "Dead-letter topics",
    key: (row) => row.topic,
    sort: { index: 1, descending: true },
    empty: "No topic has dead letters.",
    columns: [
      {
        title: "Topic",
        wraps: true,
        of: (row) => row.topic,
        draw: (topic) => h("a", { href: pageUrl(["dead-letters", topic]) }, topic),
        by: (row) => row.topic,
      },
      {
        title: "Waiting",
        numeric: true,
        of: (row) => row.waiting,
        draw: (waiting) => state(waiting ? "warn" : "ok", count(waiting)),
        by: (row) => row.waiting,
      },
      {
        title: "Oldest",
        numeric: true,
        of: (row) => (row.waiting ? duration(row.oldest_seconds * 1000) : "–"),
        by: (row) => row.oldest_seconds,
      },
      {
        title: "Retention used",
        numeric: true,
        of: (row) => (row.waiting ? `${Math.min(100, Math.floor(row.retention_ratio * 100))}%` : "–"),
        by: (row) => row.retention_ratio,
      },
    ],
  });
  page.cleanups.push(() => table.close());
  page.node.append(table.node);
  page.follow({ "/v1/dead-letters": (response) => table.set(response.topics) }, 2);
}
