// Consumer groups and queues, sorted by lag.
import { h, setChildren } from "../dom.js";
import { filtered } from "../format.js";
import { GROUP_COLUMNS, JOB_COLUMNS, RETENTION_COLUMN, TREND_COLUMN } from "../lag.js";
import { Table } from "../table.js";

// It has no consumers, and only records which dead letters are waiting.
const DEAD_LETTER_GROUP = "flyq-dead-letters";

export default function groups(page) {
  page.head("Groups");
  const countLabel = h("span", { class: "found", "aria-live": "polite" });
  const search = page.searchField("Search groups", show);
  let all = null;
  let more = false;
  const table = new Table({
    label: "Groups",
    key: (row) => row.path,
    sort: { index: 4, descending: true },
    empty: "No matching groups. To create one, set group_id on a consumer or run flyq consume -g NAME.",
    columns: [...GROUP_COLUMNS, RETENTION_COLUMN, TREND_COLUMN],
  });
  const queues = new Table({
    label: "Queues",
    key: (row) => row.path,
    sort: { index: 3, descending: true },
    columns: [...GROUP_COLUMNS.slice(0, 3), ...JOB_COLUMNS, TREND_COLUMN],
  });
  const queueSection = h("div", { hidden: true }, h("h2", {}, "Queues"), queues.node, h("h2", {}, "Consumer groups"));
  function show() {
    if (!all) return;
    const word = search.value.trim().toLowerCase();
    const rows = all.filter((row) => row.group.toLowerCase().includes(word));
    const truncation = more ? " (list truncated to the most active)" : "";
    setChildren(countLabel, filtered(rows.length, all.length, "group") + truncation);
    queueSection.hidden = !rows.some((row) => row.queue);
    queues.set(rows.filter((row) => row.queue));
    table.setPartial(more);
    table.set(rows.filter((row) => !row.queue));
  }
  page.cleanups.push(() => {
    table.close();
    queues.close();
  });
  page.node.append(h("div", { class: "tools" }, search, countLabel), queueSection, table.node);
  page.follow({
    "/v1/groups?lag=1&active_first=1": (response) => {
      all = response.groups.filter((row) => row.group !== DEAD_LETTER_GROUP);
      ({ more } = response);
      show();
    },
  }, 2);
}
