// Browse records by offset, time or index, or follow them live.
import { flyq } from "../command.js";
import { h, put, to } from "../dom.js";
import { clock, count, many } from "../format.js";
import { get } from "../live.js";
import { preview, whole } from "../record.js";
import { notice, problem } from "../status.js";
import { Table } from "../table.js";
import { picker } from "./topics.js";

const PAGE = 50;
const CUT = 400;
const HERE = { newest: "Newest first", start: "From the start", offset: "From an offset", time: "From a time", index: "By index" };
const chosen = { form: "" };

const pad = (number) => String(number).padStart(2, "0");
const local = (ms) => { const at = new Date(ms); return `${at.getFullYear()}-${pad(at.getMonth() + 1)}-${pad(at.getDate())}T${pad(at.getHours())}:${pad(at.getMinutes())}:${pad(at.getSeconds())}`; };

const field = (title, input, kind = "") => h("label", { class: kind }, title, input);
const options = (entries, value) => entries.map(([key, title]) => h("option", { value: key, selected: String(key) === String(value) }, title));

async function choose(page) {
  page.head("Messages", { sub: "Choose a topic." });
  const { tools, load } = picker(page, (rows) => table.set(rows));
  const table = new Table({
    label: "Topics", key: (row) => row.name, empty: "No matching topics.",
    columns: [
      { title: "Topic", of: (row) => row.name, draw: (name) => h("a", { href: to(["messages", name]) }, name), by: (row) => row.name },
      { title: "Partitions", num: true, of: (row) => count(row.partitions), by: (row) => row.partitions },
    ],
  });
  page.ends.push(() => table.close());
  page.node.append(tools, table.node);
  page.follow({});
  await load();
}

/** What the form asks for. */
class Question {
  constructor(topic, query, info) {
    const given = (name, value = "") => query.get(name) ?? value;
    const indexes = (info.configs["index.secondary"]?.value ?? "").split(",").map((one) => one.trim()).filter(Boolean);
    const partitions = info.partitions.map((one) => one.partition);
    const few = partitions.length <= 64;
    this.topic = topic;
    this.show = h("select", {}, options(Object.entries(HERE).filter(([name]) => name !== "index" || indexes.length), given("show", query.has("from") ? "offset" : "newest")));
    this.partition = h("select", {}, options([...(few ? [["", "All"]] : []), ...partitions.map((one) => [one, one])], given("partition")));
    this.offset = h("input", { type: "number", min: 0, step: 1, value: given("from", "0") });
    this.time = h("input", { type: "datetime-local", step: 1, value: given("time", local(Date.now() - 600_000)) });
    this.index = h("select", {}, options(indexes.map((one) => [one, one]), given("field")));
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
    const fit = () => {
      for (const part of parts) part.hidden = !(this.fields[this.kind] ?? []).includes(part);
      for (const part of this.filters) part.hidden = this.kind === "index";
    };
    this.show.addEventListener("change", fit);
    fit();
    return h("form", { class: "form", on: { submit: (event) => { event.preventDefault(); run(); } } },
      field("Show", this.show), field("Partition", this.partition), parts, this.filters, special, h("button", { class: "button main", type: "submit" }, "Show"), more);
  }

  /** The request URL; `cursor` comes from the previous page. */
  path(cursor = "", limit = PAGE) {
    const query = new URLSearchParams();
    const set = (name, value) => value !== "" && query.set(name, value);
    const base = `/v1/topics/${encodeURIComponent(this.topic)}`;
    set("partition", this.partition.value);
    set("limit", limit);
    set("cursor", cursor);
    if (this.kind === "index") {
      const text = this.found.value;
      const prefix = text.endsWith("*") && !text.endsWith("\\*");
      set("field", this.index.value);
      query.set("value", prefix ? text.slice(0, -1) : text.replace(/\\\*$/, "*"));
      if (prefix) query.set("prefix", "1");
      return `${base}/lookup?${query}`;
    }
    set("cut", CUT);
    set("key", this.key.value);
    set("header", this.header.value);
    set("value", this.value.value);
    if (this.backwards) query.set("backwards", "1");
    else if (!cursor) query.set("from", { start: "start", offset: this.offset.value || "0", time: `@${new Date(this.time.value).getTime()}` }[this.kind]);
    return `${base}/records?${query}`;
  }

  /** What prints the records that are shown (so many), and what is not said by it. `places`: partitions as they are. */
  command(shown, places) {
    const filters = { "--key": this.key.value, "--header": this.header.value };
    const partition = this.partition.value;
    if (this.kind === "index") return [flyq("consume", this.topic, { "-p": partition, "--where": `${this.index.value.replace(":", ".")}=${this.found.value}`, "--order": "newest" })];
    const any = this.value.value && "The command cannot filter by value; pipe its output to grep. ";
    if (this.backwards && !any) return [flyq("tail", this.topic, { "-n": Math.max(PAGE, shown), "-p": partition, ...filters })];
    const offset = Number(this.offset.value);
    const there = this.kind === "offset" ? places.filter((one) => one.low <= offset) : [];
    const some = there.length > 0 && there.length < places.length;
    const where = { offset: there.length ? offset : "start", time: `@${new Date(this.time.value).getTime()}` }[this.kind] ?? "start";
    return [
      flyq("consume", this.topic, { "-p": some ? there.map((one) => one.partition).join(",") : partition, "-o": where, ...filters, "-e": true }),
      any, some && "Partitions that start after this offset are omitted.",
    ];
  }

  /** In the address, so that it can be shared and gone back to. */
  remember() {
    const own = { newest: {}, start: {}, offset: { from: this.offset.value }, time: { time: this.time.value }, index: { field: this.index.value, is: this.found.value } }[this.kind];
    const query = { show: this.kind === "newest" ? "" : this.kind, partition: this.partition.value, ...own, key: this.key.value, header: this.header.value, value: this.value.value };
    history.replaceState(null, "", to(["messages", this.topic], query));
  }
}

/** The records that are shown, and the one that is open. */
class Records {
  constructor(opened) {
    this.body = h("tbody", { on: { keydown: (event) => this.walk(event) } });
    const heads = [["Partition", "num low"], ["Offset", "num"], ["Time", ""], ["Key", "low"], ["Value", "value"]];
    this.node = h("div", { class: "table" }, h("table", { class: "records" }, h("caption", { class: "unseen" }, "Records"), h("thead", {}, h("tr", {}, heads.map(([title, kind]) => h("th", { class: kind, scope: "col" }, title)))), this.body));
    this.opened = opened;
  }

  line(record) {
    const open = () => { this.mark(line); this.opened(record); };
    const line = h("tr", { on: { click: open } },
      h("td", { class: "num low" }, record.partition),
      h("td", { class: "num" }, h("button", { type: "button", class: "plain", title: "Show record details" }, count(record.offset))),
      h("td", {}, clock(record.timestamp, { fine: true })),
      h("td", { class: "low code" }, record.key === null ? h("span", { class: "quiet" }, "null") : preview(record.key)),
      h("td", { class: "value" }, record.value === null ? h("span", { class: "quiet" }, "null") : preview(record.value).slice(0, CUT)));
    line.dataset.at = `${record.partition}:${record.offset}`;
    return line;
  }

  mark(line) {
    for (const other of this.body.querySelectorAll(".open")) other.classList.remove("open");
    line?.classList.add("open");
  }

  add(records) { this.body.append(...records.map((record) => this.line(record))); }

  /** The newest ones in place of what is there; lines that stay are not touched. */
  renew(records) {
    const there = new Map([...this.body.children].map((line) => [line.dataset.at, line]));
    const lines = records.map((record) => there.get(`${record.partition}:${record.offset}`) ?? this.line(record));
    const keep = new Set(lines);
    for (const line of there.values()) if (!keep.has(line)) line.remove();
    lines.forEach((line, at) => { if (this.body.children[at] !== line) this.body.insertBefore(line, this.body.children[at] ?? null); });
  }

  walk(event) {
    const line = event.target.closest("tr");
    const next = { ArrowDown: line.nextElementSibling, ArrowUp: line.previousElementSibling }[event.key];
    if (next) { event.preventDefault(); next.querySelector("button").focus(); }
  }
}

export default async function messages(page) {
  const topic = page.path[1];
  if (!topic) { await choose(page); return; }
  page.head(topic, { back: ["#/messages", "Messages"], actions: [h("a", { class: "button", href: to(["topics", topic]) }, "Topic")] });
  const question = new Question(topic, page.query, await get(`/v1/topics/${encodeURIComponent(topic)}`));
  const side = h("div", { class: "side", hidden: true });
  const close = () => { side.hidden = true; split.classList.remove("open"); records.mark(null); };
  const records = new Records(async (row) => {
    const path = `/v1/topics/${encodeURIComponent(topic)}/records?partition=${row.partition}&from=${row.offset}&limit=1`;
    try {
      const found = (await get(path)).records[0];
      if (found?.offset !== row.offset) throw new Error("This record was removed by retention or compaction.");
      put(side, whole(found, chosen, close, flyq("consume", topic, { "-p": row.partition, "-o": row.offset, "-n": 1 })));
    } catch (error) { put(side, problem(error)); }
    side.hidden = false;
    split.classList.add("open");
    if (matchMedia("(max-width: 1080px)").matches) side.scrollIntoView({ block: "nearest" });
  });
  const split = h("div", { class: "split" }, records.node, side);
  const status = h("div", { "aria-live": "polite" });
  const more = h("button", { type: "button", class: "button", hidden: true, on: { click: () => load(true) } }, "More");
  const live = h("button", { type: "button", class: "button", "aria-pressed": "false", title: "Show records as they arrive", on: { click: () => follow(live.getAttribute("aria-pressed") !== "true") } }, "Live");
  const again = h("div", {});
  const details = h("details", { on: { toggle: () => tell() } }, h("summary", {}, "Equivalent command"), again);
  let cursor = "";
  let places = [];
  let turn = 0;

  /** The command for what is shown, if it is visible. */
  function tell() {
    if (!details.open) return;
    const [text, ...left] = question.command(records.body.children.length, places);
    put(again, h("div", { class: "command" }, h("code", {}, text)), left.some(Boolean) && h("p", { class: "quiet" }, left));
  }

  async function load(again = false) {
    const mine = ++turn;
    if (!again) { cursor = ""; records.body.replaceChildren(); close(); question.remember(); }
    put(status, notice("Loading"));
    more.hidden = true;
    try {
      const answer = await get(question.path(cursor));
      if (mine !== turn) return;
      ({ cursor, partitions: places = [] } = answer);
      records.add(answer.records);
      tell();
      more.hidden = !(answer.more ?? cursor);
      const shown = records.body.children.length;
      put(more, question.backwards ? "Older" : "More");
      put(status, shown ? h("p", { class: "quiet" }, many(shown, "record"), more.hidden ? " (end of results)" : "") : notice(more.hidden ? "No matching records." : "No matches yet. Load more to continue the search."));
    } catch (error) { if (mine === turn) put(status, problem(error)); }
  }

  function follow(on) {
    live.setAttribute("aria-pressed", String(on));
    if (!on) { page.follow({}); load(); return; }
    turn += 1;
    question.show.value = "newest";
    question.show.dispatchEvent(new Event("change"));
    more.hidden = true;
    page.follow({ [question.path("", PAGE)]: (answer) => {
      records.renew(answer.records);
      tell();
      put(status, h("p", { class: "quiet" }, `The newest ${PAGE} records, updated live.`));
    } });
  }

  const run = () => (live.getAttribute("aria-pressed") === "true" ? follow(question.kind === "newest") : load());
  page.node.append(question.form(run, live), split, status, more, details);
  page.follow({});
  await load();
}
