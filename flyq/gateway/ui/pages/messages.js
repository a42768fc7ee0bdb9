// Browse records by offset, time or index, or follow them live.
import { searchCommand } from "../command.js";
import { arrange, button, h, pageUrl, quiet, setChildren } from "../dom.js";
import { count, formatTime, plural } from "../format.js";
import { get, pause } from "../live.js";
import { PAGE_SIZE, QueryForm } from "../query_form.js";
import { command, keyText, letterState, linkedRecord, preview, recordPanel } from "../record.js";
import { idOf } from "../search.js";
import { errorNotice, heldBackNotice, notice } from "../status.js";
import { Table } from "../table.js";
import { topicPicker } from "./topics.js";

/** After this time a search pauses until the user continues it. */
const SEARCH_MS = 10_000;
const LIVE_PAUSE_MS = 1000;
const RETRY_MS = 2000;
/** A link loads up to this many rows to reach its record. */
const MAX_LINKED_ROWS = 1000;

/** The title and classes of each column. */
const HEADINGS = [
  ["Partition", "num low"],
  ["Offset", "num"],
  ["Time", ""],
  ["Key", "low record-key"],
  ["Value", "value"],
];

function choose(page) {
  page.head("Messages", { sub: "Choose a topic." });
  const { tools, changes } = topicPicker(page, (rows) => table.set(rows));
  const table = new Table({
    label: "Topics",
    key: (row) => row.name,
    empty: "No matching topics.",
    columns: [
      {
        title: "Topic",
        wraps: true,
        of: (row) => row.name,
        draw: (name) => h("a", { href: pageUrl(["messages", name]) }, name),
        by: (row) => row.name,
      },
      { title: "Partitions", numeric: true, of: (row) => count(row.partitions), by: (row) => row.partitions },
    ],
  });
  page.cleanups.push(() => table.close());
  page.node.append(tools, table.node);
  page.follow(changes, 2);
}

const version = (record) => `${record.partition}:${record.offset}:${record.waiting}`;

/** The table of records. `opened` is called with the `PARTITION:OFFSET` of the one that the user selects. */
class Records {
  constructor(opened) {
    this.body = h("tbody", { on: { keydown: (event) => this.onArrowKey(event) } });
    this.node = h(
      "div",
      { class: "table" },
      h(
        "table",
        { class: "records" },
        h("caption", { class: "unseen" }, "Records"),
        h("thead", {}, h("tr", {}, HEADINGS.map(([title, kind]) => h("th", { class: kind, scope: "col" }, title)))),
        this.body,
      ),
    );
    this.opened = opened;
  }

  line(record) {
    const line = h(
      "tr",
      { on: { click: () => this.opened(line.dataset.at) } },
      h("td", { class: "num low" }, record.partition),
      h(
        "td",
        { class: "num" },
        h("button", { type: "button", class: "plain", title: "Show record details" }, count(record.offset)),
      ),
      h("td", {}, formatTime(record.timestamp, { withMillis: true })),
      h("td", { class: "low code record-key" }, keyText(record)),
      h("td", { class: "value" }, letterState(record), preview(record)),
    );
    line.dataset.version = version(record);
    line.dataset.at = idOf(record);
    return line;
  }

  /** Highlight the row of the open record. */
  mark(id) {
    this.marked = id;
    for (const line of this.body.children) line.classList.toggle("open", line.dataset.at === id);
  }

  /** Replace the displayed records, reusing the rows of those that remain. */
  replaceRows(records) {
    const existing = new Map([...this.body.children].map((line) => [line.dataset.version, line]));
    arrange(this.body, records.map((record) => existing.get(version(record)) ?? this.line(record)));
    this.mark(this.marked);
  }

  onArrowKey(event) {
    const line = event.target.closest("tr");
    const next = { ArrowDown: line.nextElementSibling, ArrowUp: line.previousElementSibling }[event.key];
    if (next) {
      event.preventDefault();
      next.querySelector("button").focus();
    }
  }
}

function progress({ ranges }) {
  const searched = ranges.filter((range) => range.remaining === 0).length;
  const remaining = ranges.reduce((sum, range) => sum + (range.remaining ?? 0), 0);
  const atLeast = ranges.some((range) => range.remaining === null) ? "at least " : "";
  const rest = remaining ? `; ${atLeast}${plural(remaining, "offset")} to go` : "";
  return `Searched to the end in ${count(searched)} of ${plural(ranges.length, "partition")}${rest}.`;
}

/** Describe the result. Only a search that has read everything can say that nothing matches. */
function outcome(search, suffix) {
  const shown = search.records.length;
  const found = shown ? plural(shown, "record") : "No matches";
  if (search.isUnfinished || search.unavailable.length > 0) {
    return notice(`${found} so far${suffix}. ${progress(search)}`);
  }
  if (search.heldBack.length > 0) {
    return notice(`${found} before the open transaction${suffix}. Select Uncommitted to search the rest.`);
  }
  if (!shown && search.undecoded.length > 0) {
    return notice(`No matches among the records that could be decoded${suffix}.`);
  }
  if (!shown) {
    return notice(
      `No matching records${suffix}.`,
      !search.isLookup && ["value", "field"].some((name) => search.request.parameters.has(name)) &&
        " Binary values such as CBOR were not decoded, unless this cluster's registry has their schema.",
    );
  }
  return quiet(plural(shown, "record"), suffix || (!search.hasMore && " (end of results)"));
}

function unavailableNotice({ unavailable }) {
  const [first] = unavailable;
  if (!first) return null;
  const partitions = plural(unavailable.length, "partition");
  return errorNotice(`${partitions} could not be searched. Partition ${first.partition}: ${first.failure}`);
}

function placeOf(topic, { partition, offset }) {
  if (offset === null) return `In partition ${partition}`;
  const href = pageUrl(["messages", topic], { partition, from: offset, record: `${partition}:${offset}` });
  return h("a", { href }, `At offset ${count(offset)} of partition ${partition}`);
}

function undecodedNotice(topic, { undecoded }) {
  const [first] = undecoded;
  if (!first) return null;
  const total = undecoded.every((entry) => entry.records)
    ? plural(undecoded.reduce((sum, entry) => sum + entry.records, 0), "record")
    : "some records";
  const text = `The fields of ${total} could not be searched. `;
  return h("p", { class: "notice access" }, text, placeOf(topic, first), `: ${first.reason}`);
}

/** Say that the open record is not among the rows, and link to those around it. */
function elsewhereNotice(topic, id) {
  const [partition, offset] = id.split(":").map(Number);
  const text = "The open record is not among these rows. ";
  return h("p", { class: "notice access" }, text, placeOf(topic, { partition, offset }), ", it is the first.");
}

export default async function messages(page) {
  const topic = page.path[1];
  if (!topic) {
    choose(page);
    return;
  }
  page.head(topic, {
    back: ["#/messages", "Messages"],
    actions: [h("a", { class: "button", href: pageUrl(["topics", topic]) }, "Topic")],
  });
  const queryForm = new QueryForm(
    topic,
    page.query,
    await page.load(() => get(`/v1/topics/${encodeURIComponent(topic)}`)),
  );
  const side = h("div", { class: "side", hidden: true });
  const records = new Records(showRecord);
  const status = h("div", { class: "outcome", tabIndex: -1, "aria-live": "polite" });
  const more = button({ class: "button", hidden: true }, readMore);
  const retry = button({ class: "button", hidden: true }, retryPartitions, "Retry these partitions");
  const live = button(
    { class: "button", "aria-pressed": "false", title: "Show records as they arrive" },
    toggleLive,
    "Live",
  );
  const commandPanel = h("div", {});
  const details = h(
    "details",
    { on: { toggle: () => showCommand() } },
    h("summary", {}, "Equivalent command"),
    commandPanel,
  );
  const elsewhere = h("div");
  const split = h(
    "div",
    { class: "split" },
    h("div", {}, elsewhere, records.node, status, more, " ", retry, details),
    side,
  );
  let search = null;
  /** The record of the link, until its row has been looked for. */
  let sought = linkedRecord(page);
  let loadId = 0;
  page.cleanups.push(() => {
    loadId += 1;
  });

  function readMore() {
    if (!search.isUnfinished) search.wanted += PAGE_SIZE;
    resume();
  }

  function retryPartitions() {
    search.retry();
    resume();
  }

  function toggleLive() {
    if (!isLive() && !queryForm.backwards) queryForm.selectNewest();
    submit(!isLive());
  }

  /** Show a record beside the table, or none. */
  function showRecord(id) {
    const given = (name) => search?.request.parameters.get(name) ?? "";
    const panel = id && recordPanel(page, topic, id, close, given("isolation_level"), given("value"));
    if (id !== sought) sought = null;
    setChildren(elsewhere);
    side.replaceChildren(panel ?? "");
    side.hidden = !id;
    split.classList.toggle("open", Boolean(id));
    records.mark(id);
    page.remember({ record: id });
    if (id) page.enterPanel(panel, close);
    else page.onEscape = null;
  }

  function close() {
    page.leavePanel(records.body.querySelector("tr.open button"));
    showRecord(null);
  }

  /** Update the equivalent command, if its panel is open. */
  function showCommand() {
    if (details.open) setChildren(commandPanel, search && command(searchCommand(topic, search)));
  }

  /** Hide the buttons and cancel the running search. Return a function that tells whether the next one is cancelled. */
  function begin() {
    const thisLoad = ++loadId;
    // From the status, Tab returns to the button.
    if ([more, retry].includes(document.activeElement)) status.focus({ preventScroll: true });
    more.hidden = retry.hidden = true;
    setChildren(status, notice("Loading"));
    return () => thisLoad !== loadId;
  }

  function showRecords() {
    records.replaceRows(search.records);
    showCommand();
  }

  function showOutcome(error, suffix = "") {
    showRecords();
    setChildren(
      status,
      error && errorNotice(error),
      unavailableNotice(search),
      heldBackNotice(topic, search.heldBack),
      undecodedNotice(topic, search),
      outcome(search, suffix),
    );
  }

  /** Scroll to the row of the link's record. Return whether further rows are needed for that. */
  function seek() {
    if (!sought) return false;
    const line = records.body.querySelector("tr.open");
    const [partition, offset] = sought.split(":").map(Number);
    const isPassed = search.records.some((it) =>
      it.partition === partition && (search.backwards ? it.offset < offset : it.offset > offset)
    );
    const mayFollow = search.states.has(partition) && !isPassed && search.hasMore && !search.isUnfinished;
    if (!line && mayFollow && search.wanted < MAX_LINKED_ROWS) {
      search.wanted += PAGE_SIZE;
      return true;
    }
    // On a narrow screen, the record is above the table, and must stay in view.
    if (line && side.offsetLeft > records.node.offsetLeft) {
      const { top, bottom } = line.getBoundingClientRect();
      if (top < 0 || bottom > innerHeight) line.scrollIntoView({ block: "center" });
    }
    setChildren(elsewhere, !line && elsewhereNotice(topic, sought));
    sought = null;
    return false;
  }

  /** Continue the search. If the broker fails, keep trying until it has returned. */
  async function resume() {
    const isCancelled = begin();
    const onProgress = () => {
      showRecords();
      setChildren(status, notice(`Loading. ${progress(search)}`));
    };
    while (!isCancelled()) {
      const error = await search.run(SEARCH_MS, isCancelled, onProgress).catch((failure) => failure);
      if (isCancelled()) return;
      showRecords();
      if (!error && seek()) continue;
      showOutcome(error);
      page.remember({ rows: search.wanted > PAGE_SIZE && search.wanted });
      const direction = search.backwards ? "Older" : "More";
      setChildren(more, search.isUnfinished ? "Continue the search" : direction);
      more.hidden = !search.hasMore;
      retry.hidden = !search.unavailable.length;
      if (!error?.isTransient) return;
      await pause(RETRY_MS);
    }
  }

  /** Repeat the search for the newest records. The pause grows with its duration, to limit the load. */
  async function tail() {
    const isCancelled = begin();
    for (let next = search.again(); !isCancelled(); next = next.again()) {
      const began = performance.now();
      if (!document.hidden) {
        const error = await next.run(0, isCancelled).catch((failure) => failure);
        if (isCancelled()) return;
        next.keepUnread(search);
        search = next;
        showOutcome(error, ", updated live");
      }
      await pause(Math.max(LIVE_PAUSE_MS, 2 * (performance.now() - began)));
    }
  }

  function start(followsLive, rows = PAGE_SIZE) {
    live.setAttribute("aria-pressed", String(followsLive));
    records.replaceRows([]);
    if (queryForm.problem) {
      search = null;
      showCommand();
      begin();
      setChildren(status, errorNotice(queryForm.problem));
      return;
    }
    search = queryForm.search(rows);
    if (followsLive) tail();
    else resume();
  }

  /** Start a new search, to which the Back button can return. */
  function submit(followsLive) {
    if (!queryForm.problem) {
      page.remember({ ...queryForm.urlParameters(), live: followsLive, record: null, rows: null }, { isStep: true });
    }
    showRecord(null);
    start(followsLive);
  }

  const isLive = () => live.getAttribute("aria-pressed") === "true";
  page.node.append(queryForm.form(() => submit(isLive() && queryForm.backwards), live), split);
  if (page.isClosed) return;
  const linkedRows = Math.min(Math.max(parseInt(page.query.get("rows"), 10) || 0, PAGE_SIZE), MAX_LINKED_ROWS);
  start(page.query.has("live") && queryForm.backwards, linkedRows);
  showRecord(sought);
}
