// Consumer groups, sorted by lag.
import { h, setChildren } from "../dom.js";
import { count, plural } from "../format.js";
import { GROUP_COLUMNS, TREND_COLUMN } from "../lag.js";
import { Table } from "../table.js";

export default function groups(page) {
  page.head("Groups");
  const countLabel = h("span", { class: "found", "aria-live": "polite" });
  const search = h("input", { type: "search", class: "search", placeholder: "Search groups  ( / )", "aria-label": "Search groups", on: { input: () => show() } });
  let all = [];
  let more = false;
  const table = new Table({
    label: "Groups", key: (row) => row.path, sort: { index: 4, descending: true }, empty: "No matching groups. To create one, set group_id on a consumer or run flyq consume -g NAME.",
    columns: [...GROUP_COLUMNS, TREND_COLUMN],
  });
  function show() {
    const word = search.value.trim().toLowerCase();
    const rows = all.filter((row) => row.group.toLowerCase().includes(word));
    setChildren(countLabel, `${rows.length === all.length ? "" : `${count(rows.length)} of `}${plural(all.length, "group")}${more ? " (list truncated)" : ""}`);
    table.set(rows);
  }
  page.cleanups.push(() => table.close());
  page.node.append(h("div", { class: "tools" }, search, countLabel), table.node);
  page.follow({ "/v1/groups?lag=1": (response) => { all = response.groups; more = Boolean(response.next_page); show(); } }, 2);
}
