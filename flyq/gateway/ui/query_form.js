// The form that searches a topic's records.
import { displayedBytes } from "./bytes.js";
import { h } from "./dom.js";
import { formatTime, TIME_ZONE } from "./format.js";
import { Search } from "./search.js";

export const PAGE_SIZE = 50;
const PREVIEW_BYTES = 400;
const START_MODES = {
  newest: "Newest first",
  start: "From the start",
  offset: "From an offset",
  time: "From a time",
  index: "By index",
};

const field = (title, input, kind = "") => h("label", { class: kind }, title, input);

/** Create a choice of `[key, title]`. A link's `value` that is not among them is selected too, but disabled. */
function choice(entries, value) {
  const options = entries.map(([key, title]) => h("option", { value: key, selected: String(key) === value }, title));
  const isMissing = value !== "" && !options.some((option) => option.value === value);
  return h("select", {}, options, isMissing && h("option", { value, selected: true, disabled: true }, value));
}

const missing = (select, noun) => select.selectedOptions[0]?.disabled && `This topic has no ${noun} ${select.value}.`;

/** Parse the time of a link. One without a zone would mean something else to each reader, so it is NaN. */
const parseInstant = (text) => (/(Z|[+-]\d\d:\d\d)$/.test(text) ? Date.parse(text) : NaN);

/** The start mode of a link that names none. */
function impliedStart(query) {
  if (query.has("from")) return "offset";
  return query.has("time") ? "time" : "newest";
}

/** The search form, and the request that corresponds to it. */
export class QueryForm {
  constructor(topic, query, info) {
    // A field would drop a link's line breaks, and a shell its NULs. A search accepts their displayed form.
    const given = (name, value = "") =>
      (query.get(name) ?? value).replace(/[\0\n\r]/g, (char) => String.fromCharCode(0x2400 + char.charCodeAt(0)));
    const indexNames = info.configs["index.secondary"]?.value ?? "";
    const indexes = indexNames.split(",").map((item) => item.trim()).filter(Boolean);
    const partitions = info.partitions.map((item) => item.partition);
    this.topic = topic;
    this.partitionCount = partitions.length;
    const kind = given("show", impliedStart(query));
    this.show = choice(
      Object.entries(START_MODES).filter(([name]) => name !== "index" || indexes.length || query.has("field")),
      kind,
    );
    this.partition = choice([["", "All"], ...partitions.map((item) => [item, item])], given("partition"));
    this.offset = h("input", { type: "number", min: 0, step: 1, value: given("from", "0") });
    // The instant is kept apart from the field, because a local time repeats when the clocks go back.
    this.instant = query.has("time") ? parseInstant(given("time")) : Math.floor(Date.now() / 1000 - 600) * 1000;
    this.time = h("input", {
      type: "datetime-local",
      step: 1,
      value: this.instant >= 0 ? formatTime(this.instant, { full: true }) : "",
    });
    this.initialTime = this.time.value;
    this.uncommitted = h("input", { type: "checkbox", checked: query.has("uncommitted") });
    this.index = choice(indexes.map((item) => [item, item]), given("field"));
    this.found = h("input", { type: "search", value: given("is"), placeholder: "value or prefix*" });
    this.key = h("input", { value: given("key"), placeholder: "any" });
    this.header = h("input", { value: given("header"), placeholder: "name=value" });
    this.value = h("input", { type: "search", value: given("value"), placeholder: "any  ( / )" });
    this.condition = h("input", { value: given("has"), placeholder: "path=value" });
    this.fields = {
      offset: [field("Offset", this.offset)],
      time: [field(`Time in ${TIME_ZONE}`, this.time)],
      index: [field("Index", this.index), field("Value", this.found, "wide")],
    };
    this.filters = [
      field("Key is", this.key, "wide"),
      field("Header", this.header, "wide"),
      field("Value contains", this.value, "wide"),
      field("Field", this.condition, "wide"),
    ];
  }

  get kind() {
    return this.show.value;
  }

  get backwards() {
    return this.kind === "newest" || this.kind === "index";
  }

  get startMs() {
    return this.time.value && this.time.value === this.initialTime ? this.instant : new Date(this.time.value).getTime();
  }

  get isolation() {
    return this.uncommitted.checked ? "read_uncommitted" : "";
  }

  /** The reason why the form cannot be searched, or null. */
  get problem() {
    const absent = missing(this.show, "view") || missing(this.partition, "partition") ||
      (this.kind === "index" && missing(this.index, "index"));
    if (absent) return absent;
    if (this.kind === "offset" && !/^\d+$/.test(this.offset.value)) return "Enter an offset of 0 or more.";
    if (this.kind === "time" && !(this.startMs >= 0)) return "Enter a complete date and time, from 1970 on.";
    const texts = this.kind === "index" ? [this.found] : [this.key, this.header, this.value, this.condition];
    if (texts.includes(this.header) && this.header.value.startsWith("=")) {
      return "Enter a header as name or name=value.";
    }
    if (texts.includes(this.condition) && !/^$|^[^=]+=/.test(this.condition.value)) {
      return "Enter a field as path=value, such as customer.id=7.";
    }
    return texts.some((input) => input.value.includes("\u2026 (cut; "))
      ? "This text was cut for display. Open the record to copy all of it."
      : null;
  }

  form(run, more) {
    const uncommitted = h(
      "label",
      { class: "check", title: "Also read the records of open and aborted transactions" },
      this.uncommitted,
      "Uncommitted",
    );
    const parts = Object.values(this.fields).flat();
    const updateVisibility = () => {
      for (const part of parts) part.hidden = !(this.fields[this.kind] ?? []).includes(part);
      for (const part of this.filters) part.hidden = this.kind === "index";
    };
    this.show.addEventListener("change", updateVisibility);
    updateVisibility();
    return h(
      "form",
      {
        class: "form",
        on: {
          submit: (event) => {
            event.preventDefault();
            run();
          },
        },
      },
      field("Show", this.show),
      field("Partition", this.partition),
      parts,
      this.filters,
      h("div", { class: "submit" }, uncommitted, h("button", { class: "button main", type: "submit" }, "Show"), more),
    );
  }

  selectNewest() {
    this.show.value = "newest";
    this.show.dispatchEvent(new Event("change"));
  }

  /** Return a search for the current values. Later edits of the form do not affect it. */
  search(wanted = PAGE_SIZE) {
    const path = `/v1/topics/${encodeURIComponent(this.topic)}/${this.kind === "index" ? "lookup" : "records"}`;
    const partition = this.partition.value === "" ? null : Number(this.partition.value);
    return new Search({ path, parameters: this.parameters(), partition }, this.partitionCount, wanted);
  }

  parameters() {
    const query = new URLSearchParams({ limit: PAGE_SIZE });
    const set = (name, value) => value !== "" && value !== null && query.set(name, value);
    set("isolation_level", this.isolation);
    if (this.kind === "index") {
      const text = this.found.value;
      const prefix = text.endsWith("*") && !text.endsWith("\\*");
      set("field", this.index.value);
      query.set("value", prefix ? text.slice(0, -1) : text.replace(/\\\*$/, "*"));
      set("value_hex", displayedBytes(query.get("value"), prefix ? "start" : "all"));
      if (prefix) query.set("prefix", "1");
      return query;
    }
    set("dead_letters", 1);
    set("cut", PREVIEW_BYTES);
    set("key", this.key.value);
    set("header", this.header.value);
    set("value", this.value.value);
    set("key_hex", displayedBytes(this.key.value));
    set("header_hex", displayedBytes(/^[^=]+=(.*)/.exec(this.header.value)?.[1] ?? ""));
    set("value_hex", displayedBytes(this.value.value, "any"));
    set("field", this.condition.value);
    if (this.backwards) query.set("backwards", "1");
    else query.set("from", { start: "start", offset: this.offset.value, time: `@${this.startMs}` }[this.kind]);
    return query;
  }

  /** Return every parameter of the page's URL. Those that do not apply are empty. */
  urlParameters() {
    const only = (kind, value) => (this.kind === kind ? value : "");
    return {
      show: this.kind === "newest" ? "" : this.kind,
      partition: this.partition.value,
      from: only("offset", this.offset.value),
      time: this.kind === "time" && new Date(this.startMs).toISOString().replace(".000", ""),
      field: only("index", this.index.value),
      is: only("index", this.found.value),
      key: this.key.value,
      header: this.header.value,
      value: this.value.value,
      has: this.condition.value,
      uncommitted: this.uncommitted.checked,
    };
  }
}
