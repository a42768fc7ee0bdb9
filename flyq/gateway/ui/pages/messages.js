// Browse records by offset, time or index, or follow them live.
import { flyq } from "../command.js";
import { h, setChildren, pageUrl } from "../dom.js";
import { formatTime, count, plural } from "../format.js";
import { get } from "../live.js";
import { letterState, loadRecord, preview, recordDetails } from "../record.js";
import { Search } from "../search.js";
import { notice, errorNotice } from "../status.js";
import { Table } from "../table.js";
import { topicPicker } from "./topics.js";

const PAGE_SIZE = 50;
const PREVIEW_BYTES = 400;
/** After this time a search pauses until the user continues it. */
const SEARCH_MS = 10_000;
const LIVE_PAUSE_MS = 1000;
const START_MODES = { newest: "Newest first", start: "From the start", offset: "From an offset", time: "From a time", index: "By index" };
const chosen = { form: "" };

const pad = (number) => String(number).padStart(2, "0");
const localDateTime = (ms) => { const at = new Date(ms); return `${at.getFullYear()}-${pad(at.getMonth() + 1)}-${pad(at.getDate())}T${pad(at.getHours())}:${pad(at.getMinutes())}:${pad(at.getSeconds())}`; };

const field = (title, input, kind = "") => h("label", { class: kind }, title, input);
const options = (entries, value) => entries.map(([key, title]) => h("option", { value: key, selected: String(key) === String(value) }, title));

async function choose(page) {
  page.head("Messages", { sub: "Choose a topic." });
  const { tools, load } = topicPicker(page, (rows) => table.set(rows));
  const table = new Table({
    label: "Topics", key: (row) => row.name, empty: "No matching topics.",
    columns: [
      { title: "Topic", wraps: true, of: (row) => row.name, draw: (name) => h("a", { href: pageUrl(["messages", name]) }, name), by: (row) => row.name },
      { title: "Partitions", numeric: true, of: (row) => count(row.partitions), by: (row) => row.partitions },
    ],
  });
  page.cleanups.push(() => table.close());
  page.node.append(tools, table.node);
  page.follow({});
  await load();
}

/** The search form, and the request and shell command that correspond to it. */
class QueryForm {
  constructor(topic, query, info) {
    const given = (name, value = "") => query.get(name) ?? value;
    const indexes = (info.configs["index.secondary"]?.value ?? "").split(",").map((item) => item.trim()).filter(Boolean);
    const partitions = info.partitions.map((item) => item.partition);
    this.topic = topic;
    this.partitionCount = partitions.length;
    this.show = h("select", {}, options(Object.entries(START_MODES).filter(([name]) => name !== "index" || indexes.length), given("show", query.has("from") ? "offset" : "newest")));
    this.partition = h("select", {}, options([["", "All"], ...partitions.map((item) => [item, item])], given("partition")));
    this.offset = h("input", { type: "number", min: 0, step: 1, value: given("from", "0") });
    this.time = h("input", { type: "datetime-local", step: 1, value: given("time", localDateTime(Date.now() - 600_000)) });
    this.index = h("select", {}, options(indexes.map((item) => [item, item]), given("field")));
    this.found = h("input", { value: given("is"), placeholder: "value or prefix*" });
    this.key = h("input", { value: given("key"), placeholder: "any" });
    this.header = h("input", { value: given("header"), placeholder: "name=value" });
    this.value = h("input", { value: given("value"), placeholder: "any" });
    this.fields = {
      offset: [field("Offset", this.offset)], time: [field("Time", this.time)],
      index: [field("Index", this.index), field("Value", this.found, "wide")],
    };
    this.filters = [field("Key is", this.key, "wide"), field("Header", this.header, "wide"), field("Value contains", this.value, "wide")];
  }

  get kind() { return this.show.value; }

  get backwards() { return this.kind === "newest"; }

  form(run, more) {
    const special = h("span", { hidden: true });
    const parts = Object.values(this.fields).flat();
    const updateVisibility = () => {
      for (const part of parts) part.hidden = !(this.fields[this.kind] ?? []).includes(part);
      for (const part of this.filters) part.hidden = this.kind === "index";
    };
    this.show.addEventListener("change", updateVisibility);
    updateVisibility();
    return h("form", { class: "form", on: { submit: (event) => { event.preventDefault(); run(); } } },
      field("Show", this.show), field("Partition", this.partition), parts, this.filters, special, h("button", { class: "button main", type: "submit" }, "Show"), more);
  }

  /** Return a search for the current values. Later edits of the form do not affect it. */
  search() {
    const path = `/v1/topics/${encodeURIComponent(this.topic)}/${this.kind === "index" ? "lookup" : "records"}`;
    const partition = this.partition.value === "" ? null : Number(this.partition.value);
    return new Search({ path, parameters: this.parameters(), partition }, this.partitionCount, PAGE_SIZE);
  }

  parameters() {
    const query = new URLSearchParams({ limit: PAGE_SIZE });
    const set = (name, value) => value !== "" && query.set(name, value);
    if (this.kind === "index") {
      const text = this.found.value;
      const prefix = text.endsWith("*") && !text.endsWith("\\*");
      set("field", this.index.value);
      query.set("value", prefix ? text.slice(0, -1) : text.replace(/\\\*$/, "*"));
      if (prefix) query.set("prefix", "1");
      return query;
    }
    set("dead_letters", 1);
    set("cut", PREVIEW_BYTES);
    set("key", this.key.value);
    set("header", this.header.value);
    set("value", this.value.value);
    if (this.backwards) query.set("backwards", "1");
    else query.set("from", { start: "start", offset: this.offset.value || "0", time: `@${new Date(this.time.value).getTime()}` }[this.kind]);
    return query;
  }

  /** Return the command that prints the `shown` records, then notes on how it differs. `ranges` has each partition's offsets. */
  command(shown, ranges) {
    const filters = { "--key": this.key.value, "--header": this.header.value };
    const partition = this.partition.value;
    if (this.kind === "index") return [flyq("consume", this.topic, { "-p": partition, "--where": `${this.index.value.replace(":", ".")}=${this.found.value}`, "--order": "newest" })];
    const valueWarning = this.value.value && "The command cannot filter by value; pipe its output to grep. ";
    if (this.backwards && !valueWarning) return [flyq("tail", this.topic, { "-n": Math.max(PAGE_SIZE, shown), "-p": partition, ...filters })];
    const offset = Number(this.offset.value);
    const existing = this.kind === "offset" ? ranges.filter((item) => item.low <= offset) : [];
    const omitsPartitions = existing.length > 0 && existing.length < ranges.length;
    const start = { offset: existing.length ? offset : "start", time: `@${new Date(this.time.value).getTime()}` }[this.kind] ?? "start";
    return [
      flyq("consume", this.topic, { "-p": omitsPartitions ? existing.map((item) => item.partition).join(",") : partition, "-o": start, ...filters, "-e": true }),
      valueWarning, omitsPartitions && "Partitions that start after this offset are omitted.",
    ];
  }

  /** Store the query in the URL, so that it can be shared and survives the Back button. */
  saveInUrl() {
    const modeParameters = { newest: {}, start: {}, offset: { from: this.offset.value }, time: { time: this.time.value }, index: { field: this.index.value, is: this.found.value } }[this.kind];
    const query = { show: this.kind === "newest" ? "" : this.kind, partition: this.partition.value, ...modeParameters, key: this.key.value, header: this.header.value, value: this.value.value };
    history.replaceState(null, "", pageUrl(["messages", this.topic], query));
  }
}

const version = (record) => `${record.partition}:${record.offset}:${record.waiting}`;

/** The table of records. `opened` is called with the record that the user selects. */
class Records {
  constructor(opened) {
    this.body = h("tbody", { on: { keydown: (event) => this.onArrowKey(event) } });
    const heads = [["Partition", "num low"], ["Offset", "num"], ["Time", ""], ["Key", "low"], ["Value", "value"]];
    this.node = h("div", { class: "table" }, h("table", { class: "records" }, h("caption", { class: "unseen" }, "Records"), h("thead", {}, h("tr", {}, heads.map(([title, kind]) => h("th", { class: kind, scope: "col" }, title)))), this.body));
    this.opened = opened;
  }

  line(record) {
    const open = () => { this.mark(line); this.opened(record); };
    const line = h("tr", { on: { click: open } },
      h("td", { class: "num low" }, record.partition),
      h("td", { class: "num" }, h("button", { type: "button", class: "plain", title: "Show record details" }, count(record.offset))),
      h("td", {}, formatTime(record.timestamp, { withMillis: true })),
      h("td", { class: "low code" }, record.key === null ? h("span", { class: "quiet" }, "null") : preview(record.key)),
      h("td", { class: "value" }, letterState(record), record.value === null ? h("span", { class: "quiet" }, "null") : preview(record.value).slice(0, PREVIEW_BYTES)));
    line.dataset.version = version(record);
    line.dataset.at = `${record.partition}:${record.offset}`;
    return line;
  }

  mark(line) {
    for (const other of this.body.querySelectorAll(".open")) other.classList.remove("open");
    line?.classList.add("open");
  }

  /** Replace the displayed records, reusing the rows of those that remain. */
  replaceRows(records) {
    const existing = new Map([...this.body.children].map((line) => [line.dataset.version, line]));
    const lines = records.map((record) => existing.get(version(record)) ?? this.line(record));
    const keep = new Set(lines);
    for (const line of existing.values()) if (!keep.has(line)) line.remove();
    lines.forEach((line, at) => { if (this.body.children[at] !== line) this.body.insertBefore(line, this.body.children[at] ?? null); });
  }

  onArrowKey(event) {
    const line = event.target.closest("tr");
    const next = { ArrowDown: line.nextElementSibling, ArrowUp: line.previousElementSibling }[event.key];
    if (next) { event.preventDefault(); next.querySelector("button").focus(); }
  }
}

function progress({ ranges }) {
  const searched = ranges.filter((range) => range.remaining === 0).length;
  const remaining = ranges.reduce((sum, range) => sum + (range.remaining ?? 0), 0);
  const atLeast = ranges.some((range) => range.remaining === null) ? "at least " : "";
  return `Searched to the end in ${count(searched)} of ${plural(ranges.length, "partition")}${remaining ? `; ${atLeast}${plural(remaining, "offset")} to go` : ""}.`;
}

/** Describe the result. Only a search that has read everything can say that nothing matches. */
function outcome(search, suffix) {
  const shown = search.records.length;
  if (search.isUnfinished || search.unavailable.length > 0) return notice(`${shown ? plural(shown, "record") : "No matches"} so far${suffix}. ${progress(search)}`);
  if (!shown) return notice(`No matching records${suffix}.`);
  return h("p", { class: "quiet" }, plural(shown, "record"), suffix || (!search.hasMore && " (end of results)"));
}

function unavailableNotice({ unavailable }) {
  const [first] = unavailable;
  return first && errorNotice(`${plural(unavailable.length, "partition")} could not be searched. Partition ${first.partition}: ${first.failure}`);
}

export default async function messages(page) {
  const topic = page.path[1];
  if (!topic) { await choose(page); return; }
  page.head(topic, { back: ["#/messages", "Messages"], actions: [h("a", { class: "button", href: pageUrl(["topics", topic]) }, "Topic")] });
  const queryForm = new QueryForm(topic, page.query, await get(`/v1/topics/${encodeURIComponent(topic)}`));
  const side = h("div", { class: "side", hidden: true });
  const close = () => { side.hidden = true; split.classList.remove("open"); records.mark(null); };
  const records = new Records(async (row) => {
    try {
      setChildren(side, recordDetails(await loadRecord(topic, row), chosen, close, flyq("consume", topic, { "-p": row.partition, "-o": row.offset, "-n": 1 })));
    } catch (error) { setChildren(side, errorNotice(error)); }
    side.hidden = false;
    split.classList.add("open");
    if (matchMedia("(max-width: 1080px)").matches) side.scrollIntoView({ block: "nearest" });
  });
  const split = h("div", { class: "split" }, records.node, side);
  const status = h("div", { "aria-live": "polite" });
  const more = h("button", { type: "button", class: "button", hidden: true, on: { click: () => { if (!search.isUnfinished) search.wanted += PAGE_SIZE; resume(); } } });
  const retry = h("button", { type: "button", class: "button", hidden: true, on: { click: () => { search.retry(); resume(); } } }, "Retry these partitions");
  const live = h("button", { type: "button", class: "button", "aria-pressed": "false", title: "Show records as they arrive", on: { click: () => follow(live.getAttribute("aria-pressed") !== "true") } }, "Live");
  const commandPanel = h("div", {});
  const details = h("details", { on: { toggle: () => showCommand() } }, h("summary", {}, "Equivalent command"), commandPanel);
  let search = null;
  let loadId = 0;
  page.cleanups.push(() => { loadId += 1; });

  /** Update the equivalent command, if its panel is open. */
  function showCommand() {
    if (!details.open) return;
    const [text, ...notes] = queryForm.command(records.body.children.length, search.ranges);
    setChildren(commandPanel, h("div", { class: "command" }, h("code", {}, text)), notes.some(Boolean) && h("p", { class: "quiet" }, notes));
  }

  /** Hide the buttons and cancel the running search. Return a function that tells whether the next one is cancelled. */
  function begin() {
    const thisLoad = ++loadId;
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
    setChildren(status, error && errorNotice(error), unavailableNotice(search), outcome(search, suffix));
  }

  function load() {
    search = queryForm.search();
    records.replaceRows([]);
    close();
    queryForm.saveInUrl();
    return resume();
  }

  async function resume() {
    const isCancelled = begin();
    const onProgress = () => { showRecords(); setChildren(status, notice(`Loading. ${progress(search)}`)); };
    const error = await search.run(SEARCH_MS, isCancelled, onProgress).catch((failure) => failure);
    if (isCancelled()) return;
    showOutcome(error);
    setChildren(more, search.isUnfinished ? "Continue the search" : search.backwards ? "Older" : "More");
    more.hidden = !search.hasMore;
    retry.hidden = !search.unavailable.length;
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
      await new Promise((resolve) => { setTimeout(resolve, Math.max(LIVE_PAUSE_MS, 2 * (performance.now() - began))); });
    }
  }

  function follow(on) {
    live.setAttribute("aria-pressed", String(on));
    if (!on) { load(); return; }
    queryForm.show.value = "newest";
    queryForm.show.dispatchEvent(new Event("change"));
    tail();
  }

  const run = () => (live.getAttribute("aria-pressed") === "true" ? follow(queryForm.kind === "newest") : load());
  page.node.append(queryForm.form(run, live), split, status, more, " ", retry, details);
  page.follow({});
  await load();
}
