// Consumer groups, sorted by lag.
import { h, put } from "../dom.js";
import { count, duration, many } from "../format.js";
import { spark } from "../plot.js";
import { state } from "../status.js";
import { Table } from "../table.js";

export const groupState = (name, members) => state(name === "stable" ? "ok" : name === "empty" ? "off" : "warn", name === "empty" && !members ? "no members" : name);

export default function groups(page) {
  page.head("Groups");
  const number = h("span", { class: "found", "aria-live": "polite" });
  const search = h("input", { type: "search", class: "search", placeholder: "Search groups  ( / )", "aria-label": "Search groups", on: { input: () => show() } });
  let all = [];
  let more = false;
  const table = new Table({
    label: "Groups", key: (row) => row.path, sort: { at: 4, down: true }, empty: "No matching groups. To create one, set group_id on a consumer or run flyq consume -g NAME.",
    columns: [
      { title: "Group", of: (row) => row.group, draw: (name, row) => h("a", { href: `#/groups/${row.path.slice("/v1/groups/".length)}`, title: name }, name), by: (row) => row.group },
      { title: "State", of: (row) => [row.state, row.members], draw: ([name, members]) => groupState(name, members), by: (row) => row.state },
      { title: "Members", num: true, of: (row) => count(row.members), by: (row) => row.members },
      { title: "Partitions", num: true, low: true, of: (row) => count(row.partitions), by: (row) => row.partitions },
      { title: "Lag", num: true, of: (row) => count(row.lag), by: (row) => row.lag ?? -1 },
      { title: "Time lag", num: true, of: (row) => (row.lag ? duration(row.lag_seconds * 1000) : "–"), by: (row) => row.lag_seconds ?? -1 },
      { title: "Lag trend", low: true, of: (row) => row.trend, draw: (trend) => spark(trend) },
    ],
  });
  function show() {
    const word = search.value.trim().toLowerCase();
    const rows = all.filter((row) => row.group.toLowerCase().includes(word));
    put(number, `${rows.length === all.length ? "" : `${count(rows.length)} of `}${many(all.length, "group")}${more ? " (list truncated)" : ""}`);
    table.set(rows);
  }
  page.ends.push(() => table.close());
  page.node.append(h("div", { class: "tools" }, search, number), table.node);
  page.follow({ "/v1/groups?lag=1": (answer) => { all = answer.groups; more = Boolean(answer.next_page); show(); } }, 2);
}
