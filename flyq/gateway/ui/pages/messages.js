// Browse records by offset, time or index, or follow them live.
import { arrange, h, pageUrl, setChildren } from "../dom.js";
import { count, formatTime, plural } from "../format.js";
import { get, pause } from "../live.js";
import { PAGE_SIZE, QueryForm } from "../query_form.js";
import { keyText, letterState, linkedRecord, preview, recordPanel } from "../record.js";
import { errorNotice, heldBackNotice, notice } from "../status.js";
import { Table } from "../table.js";
import { topicPicker } from "./topics.js";

/** After this time a search pauses until the user continues it. */
const SEARCH_MS = 10_000;
const LIVE_PAUSE_MS = 1000;
const RETRY_MS = 2000;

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
    const heads = [["Partition", "num low"], ["Offset", "num"], ["Time", ""], ["Key", "low record-key"], [
      "Value",
      "value",
    ]];
    this.node = h(
      "div",
      { class: "table" },
      h(
        "table",
        { class: "records" },
        h("caption", { class: "unseen" }, "Records"),
        h("thead", {}, h("tr", {}, heads.map(([title, kind]) => h("th", { class: kind, scope: "col" }, title)))),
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
    line.dataset.at = `${record.partition}:${record.offset}`;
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
  return `Searched to the end in ${count(searched)} of ${plural(ranges.length, "partition")}${
    remaining ? `; ${atLeast}${plural(remaining, "offset")} to go` : ""
  }.`;
}

/** Describe the result. Only a search that has read everything can say that nothing matches. */
function outcome(search, suffix) {
  const shown = search.records.length;
  if (search.isUnfinished || search.unavailable.length > 0) {
    return notice(`${shown ? plural(shown, "record") : "No matches"} so far${suffix}. ${progress(search)}`);
  }
  if (search.heldBack.length > 0) {
    return notice(
      `${
        shown ? plural(shown, "record") : "No matches"
      } before the open transaction${suffix}. Select Uncommitted to search the rest.`,
    );
  }
  if (!shown && search.undecoded.length > 0) {
    return notice(`No matches among the records that could be decoded${suffix}.`);
  }
  if (!shown) {
    return notice(
      `No matching records${suffix}.`,
      !search.isLookup && search.request.parameters.has("value") &&
        " In binary values without a schema, such as CBOR, only the stored bytes were searched.",
    );
  }
  return h("p", { class: "quiet" }, plural(shown, "record"), suffix || (!search.hasMore && " (end of results)"));
}

function unavailableNotice({ unavailable }) {
  const [first] = unavailable;
  return first &&
    errorNotice(
      `${
        plural(unavailable.length, "partition")
      } could not be searched. Partition ${first.partition}: ${first.failure}`,
    );
}

function undecodedNotice(topic, { undecoded }) {
  const [first] = undecoded;
  if (!first) return null;
  const total = undecoded.every((entry) => entry.records)
    ? plural(undecoded.reduce((sum, entry) => sum + entry.records, 0), "record")
    : "some records";
  const place = first.offset === null ? `In partition ${first.partition}` : h("a", {
    href: pageUrl(["messages", topic], {
      partition: first.partition,
      from: first.offset,
      record: `${first.partition}:${first.offset}`,
    }),
  }, `At offset ${count(first.offset)} of partition ${first.partition}`);
  return h(
    "p",
    { class: "notice access" },
    `The fields of ${total} could not be searched. `,
    place,
    `: ${first.reason}`,
  );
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
  const more = h("button", {
    type: "button",
    class: "button",
    hidden: true,
    on: {
      click: () => {
        if (!search.isUnfinished) search.wanted += PAGE_SIZE;
        resume();
      },
    },
  });
  const retry = h("button", {
    type: "button",
    class: "button",
    hidden: true,
    on: {
      click: () => {
        search.retry();
        resume();
      },
    },
  }, "Retry these partitions");
  const live = h("button", {
    type: "button",
    class: "button",
    "aria-pressed": "false",
    title: "Show records as they arrive",
    on: {
      click: () => {
        if (!isLive()) queryForm.selectNewest();
        submit(!isLive());
      },
    },
  }, "Live");
  const commandPanel = h("div", {});
  const details = h(
    "details",
    { on: { toggle: () => showCommand() } },
    h("summary", {}, "Equivalent command"),
    commandPanel,
  );
  const split = h("div", { class: "split" }, h("div", {}, records.node, status, more, " ", retry, details), side);
  let search = null;
  let isolation = "";
  let loadId = 0;
  page.cleanups.push(() => {
    loadId += 1;
  });

  /** Show a record beside the table, or none. */
  function showRecord(id) {
    const panel = id && recordPanel(page, topic, id, close, isolation);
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
    if (!details.open || !search || queryForm.problem) return;
    const [text, ...notes] = queryForm.command(records.body.children.length, search.ranges);
    setChildren(
      commandPanel,
      h("div", { class: "command" }, h("code", {}, text)),
      notes.some(Boolean) && h("p", { class: "quiet" }, notes),
    );
  }

  /** Hide the buttons and cancel the running search. Return a function that tells whether the next one is cancelled. */
  function begin() {
    const thisLoad = ++loadId;
    if ([more, retry].includes(document.activeElement)) status.focus({ preventScroll: true }); // Tab then returns to the button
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
      showOutcome(error);
      setChildren(more, search.isUnfinished ? "Continue the search" : search.backwards ? "Older" : "More");
      more.hidden = !search.hasMore;
      retry.hidden = !search.unavailable.length;
      if (!error?.isTransient) return;
      await pause(RETRY_MS);
    }
  }

  /** Repeat the search for the newest records. The pause grows with its duration, which limits the load of a wide topic. */
  async function tail() {
    const isCancelled = begin();
    for (let next = queryForm.search(); !isCancelled(); next = next.again()) {
      const began = performance.now();
      if (!document.hidden) {
        const error = await next.run(0, isCancelled).catch((failure) => failure);
        if (isCancelled()) return;
        search = next;
        showOutcome(error, ", updated live");
      }
      await pause(Math.max(LIVE_PAUSE_MS, 2 * (performance.now() - began)));
    }
  }

  function start(followsLive) {
    live.setAttribute("aria-pressed", String(followsLive));
    records.replaceRows([]);
    ({ isolation } = queryForm);
    if (queryForm.problem) {
      begin();
      setChildren(status, errorNotice(queryForm.problem));
      return;
    }
    search = queryForm.search();
    if (followsLive) tail();
    else resume();
  }

  /** Start a new search, to which the Back button can return. */
  function submit(followsLive) {
    if (!queryForm.problem) {
      page.remember({ ...queryForm.urlParameters(), live: followsLive, record: null }, { isStep: true });
    }
    showRecord(null);
    start(followsLive);
  }

  const isLive = () => live.getAttribute("aria-pressed") === "true";
  page.node.append(queryForm.form(() => submit(isLive() && queryForm.backwards), live), split);
  if (page.isClosed) return;
  start(page.query.has("live") && queryForm.backwards);
  showRecord(linkedRecord(page));
}
