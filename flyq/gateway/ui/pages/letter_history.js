// The receipts of one dead-letter topic: who replayed or discarded which letters, and why.
import { flyq } from "../command.js";
import { h, pageUrl, setChildren } from "../dom.js";
import { count, formatTime } from "../format.js";
import { someIds } from "../letter_actions.js";
import { command } from "../record.js";
import { Table } from "../table.js";

const ACTIONS = { replay: "Replayed", edit: "Edited and replayed", discard: "Discarded" };

const recordLink = (topic, id, text) => h("a", { href: pageUrl(["messages", topic], { record: id }) }, text);

function firstRecord([first]) {
  if (!first) return "–";
  const { topic, partition, offset } = first;
  return recordLink(topic, `${partition}:${offset}`, `${topic}-${partition} at ${count(offset)}`);
}

export default function letterHistory(page, topic) {
  const table = new Table({
    label: "History",
    key: (row) => `${row.time_ms} ${row.ids[0]}`,
    empty: "No replays or discards are recorded.",
    columns: [
      { title: "Time", wraps: true, of: (row) => formatTime(row.time_ms) },
      { title: "User", wraps: true, of: (row) => row.user + (row.subject ? ` (${row.subject})` : "") },
      { title: "Action", wraps: true, of: (row) => ACTIONS[row.action] ?? row.action },
      {
        title: "Letters",
        wraps: true,
        of: (row) => someIds(row.ids),
        draw: (text, row) => recordLink(topic, row.ids[0], text),
      },
      {
        title: "First new record",
        wraps: true,
        hideIfNarrow: true,
        of: (row) => row.records.slice(0, 1),
        draw: firstRecord,
      },
      { title: "Reason", wraps: true, of: (row) => row.reason || null },
    ],
  });
  const older = h("p");
  page.cleanups.push(() => table.close());
  page.node.append(h("div", { class: "history" }, table.node), older, command(flyq("dead-letters history", topic)));
  const before = page.query.get("before");
  const query = before ? `?${new URLSearchParams({ before })}` : "";
  page.follow({
    [`/v1/dead-letters/${encodeURIComponent(topic)}/history${query}`]: ({ receipts, next_page: next }) => {
      table.setPartial(next !== null);
      table.set(receipts);
      const href = pageUrl(["dead-letters", topic], { view: "history", before: next });
      setChildren(older, next !== null && h("a", { class: "button", href }, "Older"));
    },
  }, 5);
}
