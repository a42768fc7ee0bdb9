// Record details: key, headers and value.
import { button, h, pageUrl, quiet, setChildren } from "./dom.js";
import { asCbor, asHex, asInteger, asJson, asText, hexPairs, readable, toBytes, unlessBinary } from "./bytes.js";
import { flyq } from "./command.js";
import { bytes, count, formatTime, plural, TIME_ZONE } from "./format.js";
import { get } from "./live.js";
import { definitionList, errorNotice, notice, state } from "./status.js";

const MAX_CHARACTERS = 200_000;
const CONTEXT_CHARACTERS = 200;
const ROW_HEX_BYTES = 60;
const PANEL_HEX_BYTES = 4096;
const GROUP_HEADERS = ["flyq-group", "__dlq.errors.group"];

/** The selected tab, which is kept across records. */
let chosenFormat = "";

/** Return a field as text, or null if it is binary. */
function textOf(value) {
  const text = unlessBinary(toBytes(value));
  return text === null ? null : readable(text);
}

/** Return a field on one line if it is a CBOR array or map, or else null. */
function cborOf(value) {
  const item = asCbor(toBytes(value));
  return item !== null && /^[[{]/.test(item) ? item.replace(/\s*\n\s*/g, " ") : null;
}

/** Draw a key or header on one line, in a form that a search accepts. `fullSize` is given if the broker has cut it. */
function fieldText(value, fullSize, maxHexBytes = ROW_HEX_BYTES) {
  if (value === null) return h("span", { class: "quiet" }, "null");
  const [data, text] = [toBytes(value), textOf(value)];
  const isCut = fullSize || (text === null && data.length > maxHexBytes);
  const shown = text?.replaceAll("\t", "\u2409").replaceAll("\n", "\u240a") ?? hexPairs(data.subarray(0, maxHexBytes));
  return [shown, isCut && h("span", { class: "quiet cut" }, `\u2026 (cut; ${bytes(fullSize ?? data.length)} in all)`)];
}

/** Draw a record's key, decoded if it has a schema. */
export function keyText({ key, cut, decoded }) {
  return decoded?.key?.json ? fieldText(decoded.key.json, decoded.key.cut) : fieldText(key, cut?.key);
}

/** Draw the start of a record's value for a table row. */
export function preview({ value, cut, decoded }) {
  if (decoded?.value?.json) return [readable(decoded.value.json), decoded.value.cut && "\u2026"];
  const text = value === null ? null : textOf(value) ?? cborOf(value);
  return text === null ? fieldText(value, cut?.value) : [text, cut?.value && "\u2026"];
}

/** Return `[name, text]` for each format in which the bytes are valid, the most readable first. */
function availableFormats(data) {
  const [json, text, cbor] = [asJson(data), asText(data), asCbor(data)];
  const found = [["Hex", asHex(data)]];
  if (unlessBinary(data) !== null) found.unshift(["Text", text]);
  else found.push(...[["Integer", asInteger(data)], ["Text", text]].filter(([, form]) => form !== null));
  if (cbor !== null) {
    const isContainer = /^[[{]/.test(cbor) && data[0] > 0x7f;
    if (isContainer) found.unshift(["CBOR", cbor]);
    else found.push(["CBOR", cbor]);
  }
  if (json !== null) found.unshift(["JSON", json]);
  return found;
}

/** Name the schema of a key or value, or say why it was not decoded. Other binary data can look as if it had one. */
function schemaText({ schema_id: id, subject, version, error }) {
  if (error) return h("span", { class: "quiet" }, `not decoded: ${error}`);
  return subject
    ? [h("a", { href: pageUrl(["schemas", subject], { version }) }, `${subject}, version ${version}`), ` (ID ${id})`]
    : `ID ${id}`;
}

/** Return the start and end of the searched text, with or without the space after a field's name, or null. */
function findMatch(text, searched) {
  const spellings = [searched, searched.trim().replace(/":(?! )/g, '": '), searched.trim().replaceAll('": ', '":')];
  const found = spellings.find((spelling) => spelling && text.includes(spelling));
  return found ? [text.indexOf(found), text.indexOf(found) + found.length] : null;
}

/** Draw text with its first match marked. Of a long text, only a part is drawn until `showAll` is called. */
function excerpt(text, searched, showAll) {
  const match = findMatch(text, searched);
  const limit = showAll ? MAX_CHARACTERS : Infinity;
  const first = match && match[1] > limit ? Math.max(0, match[0] - CONTEXT_CHARACTERS) : 0;
  const last = Math.min(text.length, first + limit);
  const omitted = (total, where) => button({ class: "plain" }, showAll, `... ${count(total)} ${where} characters`);
  return [
    first > 0 && [omitted(first, "earlier"), "\n"],
    match
      ? [text.slice(first, match[0]), h("mark", {}, text.slice(...match)), text.slice(match[1], last)]
      : text.slice(first, last),
    last < text.length && ["\n", omitted(text.length - last, "more")],
  ];
}

/** Show a value with one tab per format. `json` is the value as its schema decodes it. */
function viewer(value, json, searched) {
  if (value === null) return quiet("null (a tombstone in a compacted topic)");
  const found = availableFormats(toBytes(value));
  if (json) found.unshift(["Decoded", asJson(toBytes(json)) ?? json]);
  const content = h("pre", { class: "content", tabIndex: 0, role: "tabpanel" });
  const tabs = found.map(([name]) =>
    h("button", {
      type: "button",
      role: "tab",
      on: {
        click: () => {
          chosenFormat = name;
          show(name);
        },
      },
    }, name)
  );
  function show(name, isWhole = false) {
    const text = (found.find(([format]) => format === name) ?? found[0])[1];
    for (const tab of tabs) tab.setAttribute("aria-selected", String(tab.textContent === name));
    content.className = `content ${name.toLowerCase()}`;
    setChildren(content, excerpt(text, searched, !isWhole && (() => show(name, true))));
  }
  show(found.some(([name]) => name === chosenFormat) ? chosenFormat : found[0][0]);
  return [h("div", { class: "tabs", role: "tablist", "aria-label": "Value format" }, tabs), content];
}

async function copy(control, text) {
  try {
    await navigator.clipboard.writeText(text);
    setChildren(control, "Copied");
  } catch {
    getSelection().selectAllChildren(control.previousSibling);
    setChildren(control, "Selected");
  }
  setTimeout(() => setChildren(control, "Copy"), 1500);
}

/** Show a shell command with a Copy button. */
export function command(text) {
  const control = button({ class: "button" }, () => copy(control, text), "Copy");
  return h("div", { class: "command" }, h("code", {}, text), control);
}

/** Show a record's key, time and value, for a decision about it. */
export const recordSummary = (record) => [
  definitionList([
    ["Record", `${record.topic}-${record.partition} at ${count(record.offset)}`],
    ["Time", formatTime(record.timestamp, { withMillis: true, full: true })],
    ["Key", h("code", {}, keyText(record))],
  ]),
  cutValueNotice(record),
  viewer(record.value, record.decoded?.value?.json, ""),
];

/** Fetch a whole record. */
export async function loadRecord(topic, partition, offset, isolation) {
  const query = new URLSearchParams({
    partition,
    from: offset,
    limit: 1,
    dead_letters: 1,
    partial: 1,
    monitoring: 1,
    isolation_level: isolation || "read_committed",
  });
  const response = await get(`/v1/topics/${encodeURIComponent(topic)}/records?${query}`);
  const { records: [found], more, held_back: heldBack, unavailable } = response;
  if (found?.offset === offset) return found;
  if (unavailable.length || (!found && more)) {
    const reason = unavailable[0]?.reason ?? "The broker did not read this record in time.";
    throw Object.assign(new Error(reason), { isTransient: true });
  }
  if (heldBack?.[0].offset <= offset) throw new Error("This offset cannot be read until an open transaction ends.");
  throw new Error(
    `Offset ${count(offset)} of partition ${partition} has no record. Retention or compaction may have removed it.`,
  );
}

/** The badge of a dead letter, or false for another record. */
export const letterState = (record) =>
  "waiting" in record && (record.waiting ? state("warn", "waiting") : state("off", "replayed or discarded"));

function replayCommand(record) {
  const namesGroup = record.headers.some(([name, value]) => value && GROUP_HEADERS.includes(name));
  const id = `${record.partition}:${record.offset}`;
  return command(flyq("dead-letters replay", record.topic, { "--only-failed-groups": namesGroup }, id));
}

/** Show a header that has several lines. */
function headerBlock({ name, text, fullSize }) {
  const title = name === "flyq-traceback" ? "Traceback" : `header ${name}`;
  return [
    h("h3", {}, title, fullSize && ` (cut; ${bytes(fullSize)} in all)`),
    h("pre", { class: "content lines", tabIndex: 0 }, text),
  ];
}

function cutValueNotice({ value, cut, decoded }) {
  if (!cut?.value && !decoded?.value?.cut) return null;
  const shown = toBytes(cut?.value ? value : decoded.value.json).length;
  return notice(`The first ${bytes(shown)} are shown; use the command to read the full value.`);
}

function details(record, commandText, searched) {
  const { key: decodedKey, value: decodedValue } = record.decoded ?? {};
  const cutSizes = new Map(record.cut?.header_values);
  const headers = record.headers.map(([name, value], index) => ({
    name,
    value,
    text: value === null ? null : textOf(value),
    fullSize: cutSizes.get(index),
  }));
  const isBlock = ({ name, text }) => text !== null && (name === "flyq-traceback" || text.includes("\n"));
  const size = (name) => {
    const data = toBytes(record[name]);
    return data === null ? "null" : bytes(record.cut?.[name] ?? data.length);
  };
  const field = (value, fullSize) => {
    const cbor = value !== null && textOf(value) === null && cborOf(value);
    return [
      h("code", {}, fieldText(value, fullSize, PANEL_HEX_BYTES)),
      cbor && h("div", { class: "quiet" }, "as CBOR: ", h("code", {}, cbor)),
    ];
  };
  const headerLine = ({ name, value, fullSize }) => {
    const label = h("span", {}, h("span", { class: "quiet" }, "header "), h("code", {}, name));
    return [label, field(value, fullSize)];
  };
  return [
    headers.filter(isBlock).map(headerBlock),
    record.waiting && replayCommand(record),
    h("br"),
    definitionList([
      "waiting" in record &&
      [h("a", { href: pageUrl(["dead-letters", record.topic]) }, "Dead letter"), letterState(record)],
      ["Time", `${formatTime(record.timestamp, { withMillis: true, full: true })} ${TIME_ZONE}`],
      ["Key", decodedKey?.json ? h("code", {}, keyText(record)) : field(record.key, record.cut?.key)],
      decodedKey && ["Key schema", schemaText(decodedKey)],
      decodedValue && ["Value schema", schemaText(decodedValue)],
      ["Size", `key ${size("key")}, value ${size("value")}`],
      ...headers.filter((header) => !isBlock(header)).map(headerLine),
    ]),
    record.cut?.headers &&
    notice(`The first ${count(headers.length)} of ${plural(record.cut.headers, "header")} are shown.`),
    cutValueNotice(record),
    viewer(record.value, decodedValue?.json, searched),
    command(commandText),
  ];
}

/** Return the record that a page's URL names, as `PARTITION:OFFSET`, or null. */
export const linkedRecord = (page) => /^\d+:\d+$/.exec(page.query.get("record"))?.[0] ?? null;

/**
 * Create the panel of the record `PARTITION:OFFSET`, which loads it.
 * `isolation` is empty for committed records, and `searched` is text to mark in the value.
 */
export function recordPanel(page, topic, id, close, isolation = "", searched = "") {
  const [partition, offset] = id.split(":").map(Number);
  const content = h("div", {}, notice("Loading"));
  const commandText = flyq("consume", topic, {
    "-p": partition,
    "-o": offset,
    "-n": 1,
    "--isolation-level": isolation,
  });
  page.load(() => loadRecord(topic, partition, offset, isolation))
    .then((record) => details(record, commandText, searched))
    .catch(errorNotice)
    .then((parts) => setChildren(content, parts).querySelector("mark")?.scrollIntoView({ block: "nearest" }));
  return h(
    "section",
    { class: "record", "aria-label": "Record" },
    h(
      "header",
      {},
      h("h2", {}, `${topic}-${partition} at ${count(offset)}`),
      h("button", { type: "button", class: "button", title: "Escape", on: { click: close } }, "Close"),
    ),
    content,
  );
}
