// Unfinished transactions, oldest first.
import { abortCommand } from "../command.js";
import { h, pageUrl, setChildren } from "../dom.js";
import { count, duration, filtered } from "../format.js";
import { SelectedRow } from "../selected.js";
import { hidden } from "../session.js";
import { colourOf, definitionList, state } from "../status.js";
import { Table } from "../table.js";

const MAX_IN_ROW = 3;
const MAX_IN_DETAILS = 200;

const partitionName = ({ topic, partition }) => `${topic}-${partition}`;

function partitionLinks(partitions, limit) {
  if (!partitions.length) return "–";
  const link = (entry) => h("a", { href: pageUrl(["topics", entry.topic]) }, partitionName(entry));
  const links = partitions.slice(0, limit).map((entry, index) => [index ? ", " : "", link(entry)]);
  return [links, partitions.length > limit && ` and ${count(partitions.length - limit)} more`];
}

function badge([name, problems]) {
  const reasons = problems.map((problem) => problem.reason).join("\n");
  return state(colourOf(problems), problems.length ? `${name}, overdue` : name, reasons);
}

function details(row, isPartial) {
  if (!row) {
    return h(
      "p",
      { class: "notice" },
      isPartial ? "The selected transaction is not in this incomplete list." : "The selected transaction has ended.",
    );
  }
  const unmarked = row.partitions.filter((entry) => entry.awaits_marker);
  return [
    h("h2", {}, row.transactional_id),
    definitionList([
      ["Partitions", partitionLinks(row.partitions, MAX_IN_DETAILS)],
      unmarked.length > 0 && ["Awaiting a marker", partitionLinks(unmarked, MAX_IN_DETAILS)],
      ["Offsets of groups", row.groups.join(", ") || "–"],
      ["Coordinator", row.coordinator === null ? "none" : `broker ${row.coordinator}`],
    ]),
    row.state === "open" &&
    h("p", {}, "To abort it and fence its producer: ", h("code", {}, abortCommand(row.path.split("/").pop()))),
  ];
}

export default function transactions(page) {
  page.head("Transactions", {
    sub: "Consumers of a partition wait at the first record of its oldest unfinished transaction.",
  });
  const countLabel = h("span", { class: "found", "aria-live": "polite" });
  const search = page.searchField("Search transactions", show, {
    name: "search",
    placeholder: "Search IDs or partitions",
  });
  const panel = new SelectedRow(
    page,
    "transaction",
    (id) => details(all.find((row) => row.transactional_id === id), more || hidden.has("transactional_id")),
  );
  let all = null;
  let more = false;
  const table = new Table({
    label: "Transactions",
    key: (row) => row.path,
    sort: { index: 2, descending: true },
    empty: "No unfinished transactions match.",
    columns: [
      {
        title: "ID",
        wraps: true,
        of: (row) => row.transactional_id,
        draw: (name, row) => panel.button(row.transactional_id, name),
        by: (row) => row.transactional_id,
      },
      { title: "State", of: (row) => [row.state, row.problems], draw: badge, by: (row) => row.state },
      {
        title: "Open for",
        numeric: true,
        of: (row) => duration(row.age_ms),
        by: (row) => Math.max(row.age_ms ?? 0, row.unmarked_ms ?? 0),
      },
      { title: "Timeout", numeric: true, hideIfNarrow: true, of: (row) => duration(row.timeout_ms) },
      {
        title: "Marker wait",
        numeric: true,
        hideIfNarrow: true,
        of: (row) => duration(row.unmarked_ms),
        by: (row) => row.unmarked_ms ?? -1,
      },
      {
        title: "Partitions",
        wraps: true,
        hideIfNarrow: true,
        of: (row) => row.partitions,
        draw: (partitions) => partitionLinks(partitions, MAX_IN_ROW),
      },
    ],
  });
  function show() {
    if (!all) return;
    const word = search.value.trim().toLowerCase();
    const rows = all.filter((row) =>
      [row.transactional_id, ...row.partitions.map(partitionName)].some((text) => text.toLowerCase().includes(word))
    );
    setChildren(countLabel, filtered(rows.length, all.length, "transaction") + (more ? " (list truncated)" : ""));
    table.setPartial(more);
    table.set(rows);
    panel.draw();
  }
  page.cleanups.push(() => table.close());
  page.node.append(h("div", { class: "tools" }, search, countLabel), table.node, panel.node);
  page.follow({
    "/v1/transactions": (response) => {
      all = response.transactions;
      more = Boolean(response.next_page);
      show();
    },
  }, 2);
}
