// The subjects of the schema registry.
import { h, setChildren } from "../dom.js";
import { filtered } from "../format.js";
import { SUBJECT_COLUMNS } from "../subjects.js";
import { Table } from "../table.js";

export default function schemas(page) {
  page.head("Schemas", {
    sub: "A subject holds the versions of a schema. Its compatibility level decides which changes are accepted.",
  });
  const countLabel = h("span", { class: "found", "aria-live": "polite" });
  const search = page.searchField("Search subjects", show);
  const table = new Table({
    label: "Subjects",
    key: (row) => row.subject,
    columns: SUBJECT_COLUMNS,
    empty: "No matching subjects.",
  });
  let all = null;
  let more = false;
  function show() {
    if (!all) return;
    const word = search.value.trim().toLowerCase();
    const rows = all.filter((row) => row.subject.toLowerCase().includes(word));
    setChildren(countLabel, filtered(rows.length, all.length, "subject") + (more ? " (list truncated)" : ""));
    table.setPartial(more);
    table.set(rows);
  }
  page.cleanups.push(() => table.close());
  page.node.append(h("div", { class: "tools" }, search, countLabel), table.node);
  page.follow({
    "/v1/subjects": (response) => {
      ({ subjects: all, more } = response);
      show();
    },
  }, 5);
}
