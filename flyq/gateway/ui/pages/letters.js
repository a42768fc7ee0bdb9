// The waiting letters of one dead-letter topic, grouped by name and error.
import { readable } from "../bytes.js";
import { flyq } from "../command.js";
import { button, h, pageUrl, quiet, setChildren } from "../dom.js";
import { count, duration, plural } from "../format.js";
import { command, linkedRecord, recordPanel } from "../record.js";
import { errorNotice, heldBackNotice, state } from "../status.js";
import { Table } from "../table.js";

const idOf = (row) => `${row.partition}:${row.offset}`;
const typeLabel = (type) => type || "No error recorded";
const nameLabel = (name) => name || "No name";
const hasNames = (rows) => rows.some((row) => row.name);
// Unlike `pageUrl`, this keeps empty values, which select the letters without a name or an error.
const search = (query) =>
  String(new URLSearchParams(Object.entries(query).filter(([, value]) => value !== null))).replace(/^./, "?$&");
const ageColumn = (title, name, hideIfNarrow = false) => ({
  title,
  numeric: true,
  hideIfNarrow,
  of: (row) => duration(row[name] * 1000),
});

function keyOf({ key, decoded }) {
  if (!decoded?.key?.json) return key && readable(key);
  return readable(decoded.key.json) + (decoded.key.cut ? "\u2026" : "");
}

/** Say why a response does not count all letters, or list all errors. */
function limitNotices(topic, { more, unavailable, held_back: heldBack, failures, failure_types: types }) {
  const listing = h("code", {}, flyq("dead-letters list", topic));
  const unread = plural(unavailable.length, "partition");
  return [
    unavailable.length > 0 && errorNotice(`${unread} could not be read: ${unavailable[0].reason}`),
    heldBackNotice(topic, heldBack),
    more && quiet("Only the newest letters are counted. To search all of them, run ", listing),
    types > failures.length && quiet(`The ${failures.length} most frequent of ${count(types)} errors are shown.`),
  ];
}

/** Offer the command that replays the letters with this name and error type. Null selects any. */
function replayAdvice(topic, name, type, rows) {
  // A shell would cut the error type at a NUL, and so select another.
  if (type === "" || type?.includes("\0") || !rows.length) return null;
  const options = {
    "--all": name === null && type === null,
    "--name": name,
    "--unnamed": name === "",
    "--error-type": type,
    "--only-failed-groups": rows.every((row) => row.group),
  };
  return [
    command(flyq("dead-letters replay", topic, options)),
    quiet("Fix the cause first. The command shows a preview and asks before it replays."),
  ];
}

export default function letters(page) {
  const topic = page.path[1];
  const [name, type] = [page.query.get("name"), page.query.get("error_type")];
  const isSelected = (row) =>
    (name !== null || type !== null) && (name ?? row.name) === row.name && (type ?? row.error_type) === row.error_type;
  const url = pageUrl(["dead-letters", topic]);
  page.head(topic, {
    back: ["#/dead-letters", "Dead letters"],
    actions: [h("a", { class: "button", href: pageUrl(["messages", topic]) }, "All records")],
  });
  const errors = new Table({
    label: "Errors",
    key: (row) => `${row.name}\n${row.error_type}`,
    empty: "No waiting letters were found.",
    columns: [
      {
        title: "Name",
        kind: "label",
        wraps: true,
        shownIf: hasNames,
        of: (row) => row.name,
        draw: (text) =>
          h("a", { href: url + search({ name: text }), title: text, class: !text && "quiet" }, nameLabel(text)),
      },
      {
        title: "Error",
        wraps: true,
        of: (row) => row.error_type,
        draw: (text, row) =>
          h("a", {
            href: url + search({ name: row.name, error_type: text }),
            "aria-current": isSelected(row) && "true",
          }, typeLabel(text)),
      },
      { title: "Waiting", numeric: true, of: (row) => count(row.waiting) },
      {
        title: "Latest message",
        kind: "excerpt",
        wraps: true,
        hideIfNarrow: true,
        of: (row) => row.latest_error?.slice(row.error_type.length).replace(/^: /, ""),
      },
      {
        title: "Groups",
        wraps: true,
        hideIfNarrow: true,
        of: (row) => row.groups.join(", ") + (row.groups_left_out ? ` and ${row.groups_left_out} more` : ""),
      },
      { ...ageColumn("Newest", "newest_seconds"), kind: "spare" },
      ageColumn("Oldest", "oldest_seconds", true),
    ],
  });
  let opened = null;
  const table = new Table({
    label: "Waiting letters",
    key: idOf,
    empty: "No such letters were found.",
    open: (row) => opened?.id === idOf(row) && opened.node,
    columns: [
      {
        title: "Name",
        kind: "label",
        wraps: true,
        shownIf: hasNames,
        of: (row) => row.name,
        draw: (text, row) => button({ class: "plain", title: text }, () => toggle(row), text ?? "–"),
      },
      {
        title: "ID",
        kind: "spare",
        of: idOf,
        draw: (id, row) =>
          button({ class: "plain", title: "Show the traceback and the record" }, () => toggle(row), id),
      },
      ageColumn("Age", "age_seconds"),
      { title: "Group", kind: "spare", wraps: true, of: (row) => row.group },
      { title: "Source", wraps: true, hideIfNarrow: true, of: (row) => row.source_topic },
      { title: "Key", wraps: true, hideIfNarrow: true, of: keyOf },
      { title: "Attempts", numeric: true, hideIfNarrow: true, of: (row) => count(row.attempts) },
      {
        title: "Error",
        kind: "excerpt",
        wraps: true,
        of: (row) => row.error,
        draw: (error, row) => button({ class: "plain", tabIndex: -1 }, () => toggle(row), typeLabel(error)),
      },
    ],
  });

  function open(id, row = null) {
    const panel = recordPanel(page, topic, id, close);
    opened = { id, row, panel, node: h("div", { class: "letter" }, panel), isPlaced: false };
    page.remember({ record: id });
  }

  /** Show the open letter below its row. That of a link may have been replayed, or be older than the listed ones. */
  function place() {
    table.draw();
    unlisted.replaceChildren(...(opened.row ? [] : [opened.node]));
    opened.isPlaced = true;
    page.enterPanel(opened.panel, close);
  }

  function close() {
    const buttons = opened.node.closest("tr")?.previousSibling.querySelectorAll("button") ?? [];
    const opener = [...buttons].find((each) => each.offsetParent);
    opened = null;
    page.remember({ record: null });
    table.draw();
    unlisted.replaceChildren();
    page.leavePanel(opener);
  }

  function toggle(row) {
    if (opened?.id === idOf(row)) {
      close();
      return;
    }
    open(idOf(row), row);
    place();
  }

  const [limits, replay, shown] = [h("div"), h("div", { class: "replay" }), h("p", { class: "quiet" })];
  const selection = [name !== null && [nameLabel(name), " · "], type !== null && [typeLabel(type), " · "]];
  const heading = h(
    "h2",
    {},
    selection.some(Boolean) ? [selection, h("a", { href: url }, "Show all")] : "Waiting letters",
  );
  const text = h("input", {
    type: "search",
    class: "search",
    placeholder: "Search all letters' values  ( / )",
    "aria-label": "Search all letters' values",
  });
  const submit = (event) => {
    event.preventDefault();
    location.hash = pageUrl(["messages", topic], { value: text.value });
  };
  const searchForm = h("form", { class: "tools", on: { submit } }, text);
  const unlisted = h("div");
  const list = h("div", { class: "letters", hidden: true }, heading, replay, table.node, shown);
  if (linkedRecord(page)) open(linkedRecord(page));
  page.cleanups.push(() => {
    errors.close();
    table.close();
  });
  page.node.append(searchForm, limits, unlisted, h("div", { class: "errors" }, errors.node), list);
  page.follow({
    [`/v1/dead-letters/${encodeURIComponent(topic)}${search({ name, error_type: type })}`]: (response) => {
      const { waiting, more, unavailable, letters: rows } = response;
      const partial = more || unavailable.length > 0 || "held_back" in response;
      setChildren(
        page.sub,
        state(waiting || partial ? "warn" : "ok", `${partial ? "At least " : ""}${plural(waiting, "letter")} waiting`),
      );
      setChildren(limits, limitNotices(topic, response));
      for (const each of [errors, table]) each.setPartial(partial);
      errors.set(response.failures);
      list.hidden = !waiting;
      setChildren(replay, replayAdvice(topic, name, type, rows));
      // New letters must not displace the one that is being read.
      if (opened) opened.row ??= rows.find((row) => idOf(row) === opened.id);
      const displaced = opened?.row && response.matching > rows.length &&
        opened.row.timestamp <= rows.at(-1).timestamp && !rows.some((row) => idOf(row) === opened.id);
      table.set(displaced ? [...rows, opened.row] : rows);
      if (opened && !opened.isPlaced) place();
      setChildren(
        shown,
        response.matching > rows.length && `The newest ${rows.length} of ${count(response.matching)} are shown.`,
      );
    },
  }, 5);
}
