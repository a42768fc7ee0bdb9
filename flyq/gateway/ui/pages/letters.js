// The waiting letters of one dead-letter topic, grouped by error.
import { flyq } from "../command.js";
import { h, pageUrl, setChildren } from "../dom.js";
import { count, duration, plural } from "../format.js";
import { command, loadRecord, recordDetails } from "../record.js";
import { errorNotice, state } from "../status.js";
import { Table } from "../table.js";

const chosen = { form: "" };
const idOf = (row) => `${row.partition}:${row.offset}`;
const typeLabel = (type) => type || "No error recorded";
const ageColumn = (title, name, hideIfNarrow = false) => ({ title, numeric: true, hideIfNarrow, of: (row) => duration(row[name] * 1000) });

export default function letters(page) {
  const topic = page.path[1];
  const type = page.query.get("error_type");
  const url = pageUrl(["dead-letters", topic]);
  page.head(topic, { back: ["#/dead-letters", "Dead letters"], actions: [h("a", { class: "button", href: pageUrl(["messages", topic]) }, "All records")] });
  const errors = new Table({
    label: "Errors", key: (row) => row.error_type, empty: "No waiting letters were found.",
    columns: [
      { title: "Error", of: (row) => row.error_type, draw: (name) => h("a", { href: `${url}?error_type=${encodeURIComponent(name)}`, "aria-current": name === type && "true" }, typeLabel(name)) },
      { title: "Waiting", numeric: true, of: (row) => count(row.waiting) },
      { title: "Latest message", kind: "fill", hideIfNarrow: true, of: (row) => row.latest_error?.slice(row.error_type.length).replace(/^: /, "") },
      { title: "Groups", kind: "short", hideIfNarrow: true, of: (row) => row.groups.join(", ") },
      ageColumn("Newest", "newest_seconds"), ageColumn("Oldest", "oldest_seconds", true),
    ],
  });
  let opened = null;
  const table = new Table({
    label: "Waiting letters", key: idOf, empty: "No letters with this error were found.", open: (row) => opened?.id === idOf(row) && opened.node,
    columns: [
      { title: "ID", of: idOf, draw: (id, row) => h("button", { type: "button", class: "plain", title: "Show the traceback and the record", on: { click: () => toggle(row) } }, id) },
      ageColumn("Age", "age_seconds"),
      { title: "Group", kind: "short", of: (row) => row.group },
      { title: "Source", kind: "short", hideIfNarrow: true, of: (row) => row.source_topic },
      { title: "Key", kind: "short", hideIfNarrow: true, of: (row) => row.key },
      { title: "Attempts", numeric: true, hideIfNarrow: true, of: (row) => count(row.attempts) },
      { title: "Error", kind: "fill", of: (row) => row.error, draw: (error, row) => h("button", { type: "button", class: "plain", tabIndex: -1, on: { click: () => toggle(row) } }, typeLabel(error)) },
    ],
  });

  async function toggle(row) {
    const node = h("div", { class: "letter" });
    opened = opened?.id === idOf(row) ? null : { id: idOf(row), row, node };
    table.draw();
    if (!opened) return;
    try {
      setChildren(node, recordDetails(await loadRecord(topic, row), chosen, () => toggle(row), flyq("consume", topic, { "-p": row.partition, "-o": row.offset, "-n": 1 })));
    } catch (error) { setChildren(node, errorNotice(error)); }
  }

  const [limits, replay, shown] = [h("div"), h("div", { class: "replay" }), h("p", { class: "quiet" })];
  const heading = h("h2", {}, type === null ? "Waiting letters" : [typeLabel(type), " · ", h("a", { href: url }, "Show all errors")]);
  const list = h("div", { class: "letters", hidden: true }, heading, replay, table.node, shown);
  page.cleanups.push(() => { errors.close(); table.close(); });
  page.node.append(limits, h("div", { class: "errors" }, errors.node), list);
  const query = type === null ? "" : `?error_type=${encodeURIComponent(type)}`;
  page.follow({ [`/v1/dead-letters/${encodeURIComponent(topic)}${query}`]: (response) => {
    const { waiting, more, unavailable, letters: rows } = response;
    const partial = more || unavailable.length > 0;
    setChildren(page.sub, state(waiting || partial ? "warn" : "ok", `${partial ? "At least " : ""}${plural(waiting, "letter")} waiting`));
    setChildren(limits,
      unavailable.length > 0 && errorNotice(`${plural(unavailable.length, "partition")} could not be read: ${unavailable[0].reason}`),
      more && h("p", { class: "quiet" }, "Only the newest letters are counted. To search all of them, run ", h("code", {}, flyq("dead-letters list", topic))),
      response.error_types > response.errors.length && h("p", { class: "quiet" }, `The ${response.errors.length} most frequent of ${count(response.error_types)} errors are shown.`));
    errors.set(response.errors);
    list.hidden = !waiting;
    const addressed = rows.every((row) => row.group);
    setChildren(replay, type !== "" && rows.length > 0 && [
      command(flyq("dead-letters replay", topic, { "--all": type === null, "--error-type": type, "--only-failed-groups": addressed })),
      h("p", { class: "quiet" }, "Fix the cause first. The command shows a preview and asks before it replays."),
    ]);
    // New letters must not displace the one that is being read.
    const displaced = opened && response.matching > rows.length && opened.row.timestamp <= rows.at(-1).timestamp && !rows.some((row) => idOf(row) === opened.id);
    table.set(displaced ? [...rows, opened.row] : rows);
    setChildren(shown, response.matching > rows.length && `The newest ${rows.length} of ${count(response.matching)} are shown.`);
  } }, 5);
}
