// The waiting letters of one dead-letter topic, grouped by name and error, with the actions on them.
import { readable } from "../bytes.js";
import { flyq } from "../command.js";
import { button, h, pageUrl, quiet, setChildren } from "../dom.js";
import { count, duration, plural } from "../format.js";
import { LetterSelection } from "../letter_selection.js";
import { get } from "../live.js";
import { command, linkedRecord, recordPanel } from "../record.js";
import { errorNotice, heldBackNotice, state } from "../status.js";
import { Table } from "../table.js";
import letterHistory from "./letter_history.js";

const FILTERS = ["name", "error_type", "message", "error", "cursor"];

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
    more && quiet("Only the newest letters are counted. Continue with Older, or run ", listing),
    types > failures.length && quiet(`The ${failures.length} most frequent of ${count(types)} errors are shown.`),
  ];
}

/** Offer the command that replays the letters of these filters, if it has such filters. Null selects any. */
function replayAdvice(topic, { name, error_type: type, error, message, cursor }, rows) {
  // A shell would cut a text at a NUL, and so select other letters.
  if (type === "" || `${type}${error}`.includes("\0") || message !== null || cursor || !rows.length) return null;
  const options = {
    "--all": name === null && type === null && !error,
    "--name": name,
    "--unnamed": name === "",
    "--error-type": type,
    "--error": error,
    "--only-failed-groups": rows.every((row) => row.group),
  };
  return [
    command(flyq("dead-letters replay", topic, options)),
    quiet("Fix the cause first. The command shows a preview and asks before it replays."),
  ];
}

/** One row for each message of a failure. `message` is null if it is not needed to select the row's letters. */
const errorRows = (failures) =>
  failures.flatMap(({ name, error_type: type, messages }) =>
    messages.map((row) => ({ ...row, name, error_type: type, message: messages.length > 1 ? row.message : null }))
  );

function errorTable(url, { name, error_type: type, error, message }) {
  const isSelected = (row) =>
    (name !== null || type !== null) && (name ?? row.name) === row.name &&
    (type ?? row.error_type) === row.error_type && (message ?? row.message) === row.message;
  return new Table({
    label: "Errors",
    key: (row) => JSON.stringify([row.name, row.error_type, row.message]),
    empty: "No waiting letters were found.",
    columns: [
      {
        title: "Name",
        kind: "label",
        wraps: true,
        shownIf: hasNames,
        of: (row) => row.name,
        draw: (text) =>
          h("a", { href: url + search({ error, name: text }), title: text, class: !text && "quiet" }, nameLabel(text)),
      },
      {
        title: "Error",
        wraps: true,
        of: (row) => row.error_type,
        draw: (text, row) =>
          h("a", {
            href: url + search({ error, name: row.name, error_type: text, message: row.message }),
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
}

/** `toggle(row)` opens or closes a letter, and `open(row)` returns the panel below it. */
function letterTable(selection, toggle, open) {
  return new Table({
    label: "Waiting letters",
    key: idOf,
    empty: "No such letters were found.",
    open,
    columns: [
      {
        title: "Select",
        kind: "select",
        shownIf: () => selection.isAllowed,
        of: idOf,
        draw: (id) => selection.checkbox(id),
      },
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
}

function searchForms(topic, filters) {
  const form = (label, value, placeOf) => {
    const text = h("input", { type: "search", class: "search", placeholder: label, "aria-label": label, value });
    const submit = (event) => {
      event.preventDefault();
      location.hash = placeOf(text.value);
    };
    return h("form", { on: { submit } }, text);
  };
  return h(
    "div",
    { class: "tools searches" },
    form("Error contains", filters.error, (error) => pageUrl(["dead-letters", topic], { error })),
    form("Search all letters' values", null, (value) => pageUrl(["messages", topic], { value })),
  );
}

function listHeading(url, { name, error_type: type, error, message, cursor }) {
  const parts = [
    name !== null && nameLabel(name),
    type !== null && typeLabel(type),
    message !== null && (message || "No message"),
    error && `Error contains ${error}`,
    cursor && "Older letters",
  ].filter(Boolean);
  return h("h2", {}, parts.length ? [`${parts.join(" · ")} · `, h("a", { href: url }, "Show all")] : "Waiting letters");
}

function waitingState({ waiting, is_ordinary_topic: isOrdinary }, partial, { error, cursor }) {
  if (isOrdinary) return state("off", "Not a dead-letter topic");
  const noun = `${cursor ? "older " : ""}${error ? "matching " : ""}letter`;
  return state(waiting || partial ? "warn" : "ok", `${partial ? "At least " : ""}${plural(waiting, noun)} waiting`);
}

export default function letters(page) {
  const topic = page.path[1];
  const isHistory = page.query.get("view") === "history";
  const link = (label, href, isCurrent) => h("a", { href, "aria-current": isCurrent && "page" }, label);
  page.head(topic, {
    back: ["#/dead-letters", "Dead letters"],
    actions: [h("a", { class: "button", href: pageUrl(["messages", topic]) }, "All records")],
  });
  page.node.append(h(
    "nav",
    { class: "views", "aria-label": "Views" },
    link("Waiting", pageUrl(["dead-letters", topic]), !isHistory),
    link("History", pageUrl(["dead-letters", topic], { view: "history" }), isHistory),
  ));
  (isHistory ? letterHistory : waitingLetters)(page, topic);
}

function waitingLetters(page, topic) {
  const filters = Object.fromEntries(FILTERS.map((name) => [name, page.query.get(name)]));
  const url = pageUrl(["dead-letters", topic]);
  const path = `/v1/dead-letters/${encodeURIComponent(topic)}${search({ ...filters, ids: 1 })}`;
  let [opened, latest] = [null, null];
  const selection = new LetterSelection(page, topic, {
    onChange: () => latest && show(latest),
    onSettled: () => page.run(async () => show(await get(path))),
  });
  const errors = errorTable(url, filters);
  const table = letterTable(selection, toggle, (row) => opened?.id === idOf(row) && opened.node);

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

  function show(response) {
    const { waiting, more, unavailable, matching, cursor, letters: rows } = latest = response;
    const partial = more || unavailable.length > 0 || "held_back" in response;
    setChildren(page.sub, waitingState(response, partial, filters));
    setChildren(limits, limitNotices(topic, response));
    for (const each of [errors, table]) each.setPartial(partial);
    errors.set(errorRows(response.failures));
    list.hidden = !waiting;
    setChildren(replay, replayAdvice(topic, filters, rows));
    // New letters must not displace the one that is being read.
    if (opened) opened.row ??= rows.find((row) => idOf(row) === opened.id);
    const displaced = opened?.row && response.ids.includes(opened.id) && !rows.some((row) => idOf(row) === opened.id);
    table.set(displaced ? [...rows, opened.row] : rows);
    selection.set(rows, response.ids);
    if (opened && !opened.isPlaced) place();
    setChildren(
      older,
      cursor && h("a", { class: "button", href: url + search({ ...filters, cursor }) }, "Older"),
      matching > rows.length && ` The newest ${rows.length} of ${count(matching)} are shown.`,
    );
  }

  const [limits, replay, older] = [h("div"), h("div", { class: "replay" }), h("p", { class: "quiet older" })];
  const unlisted = h("div");
  const parts = [listHeading(url, filters), replay, selection.node, table.node];
  const list = h("div", { class: "letters", hidden: true }, parts);
  if (linkedRecord(page)) open(linkedRecord(page));
  page.cleanups.push(() => {
    errors.close();
    table.close();
  });
  const summary = h("div", { class: "errors" }, errors.node);
  page.node.append(searchForms(topic, filters), limits, unlisted, summary, list, older);
  page.follow({ [path]: show }, 5);
}
