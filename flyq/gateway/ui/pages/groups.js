// Consumer groups, sorted by lag.
import { h, put } from "../dom.js";
import { count, many } from "../format.js";
import { GROUP_COLUMNS, TREND_COLUMN } from "../lag.js";
import { Table } from "../table.js";

export default function groups(page) {
  page.head("Groups");
  const number = h("span", { class: "found", "aria-live": "polite" });
  const search = h("input", { type: "search", class: "search", placeholder: "Search groups  ( / )", "aria-label": "Search groups", on: { input: () => show() } });
  let all = [];
  let more = false;
  const table = new Table({
    label: "Groups", key: (row) => row.path, sort: { at: 4, down: true }, empty: "No matching groups. To create one, set group_id on a consumer or run flyq consume -g NAME.",
    columns: [...GROUP_COLUMNS, TREND_COLUMN],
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
