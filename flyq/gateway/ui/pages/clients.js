// The clients of all brokers, busiest first.
import { h, pageUrl, setChildren } from "../dom.js";
import { bytes, bytesPerSecond, count, duration, filtered, perSecond, plural } from "../format.js";
import { SelectedRow } from "../selected.js";
import { definitionList, state } from "../status.js";
import { Table } from "../table.js";

const RECENT_MS = 60_000;

const keyOf = (row) => JSON.stringify([row.user, row.client_id, row.host, row.protocol, row.library, row.version]);
const nameOf = (row) => row.client_id || "(no client ID)";
const userOf = (row) => row.user.replace(/^User:/, "");
const libraryOf = (row) =>
  `${row.library || "unknown"} ${row.version}`.trim() + (row.library === row.protocol ? "" : ` (${row.protocol})`);
const ago = (ms) => `${duration(ms)} ago`;
const rateOf = (topics) => topics.reduce((sum, entry) => sum + entry.bytes_per_second, 0);
const topicLink = (topic) => h("a", { href: pageUrl(["topics", topic]) }, topic);

function summary(topics) {
  if (!topics.length) return null;
  const others = topics.length > 1 ? ` +${topics.length - 1}` : "";
  return `${bytesPerSecond(rateOf(topics))}\n${topics[0].topic}${others}`;
}

function searchedTexts(row) {
  const topics = [...row.writes, ...row.reads].map((entry) => entry.topic);
  return [row.client_id, userOf(row), row.host, libraryOf(row), ...topics];
}

/** Healthy clients receive errors too, so only those that keep failing are marked. */
function stateOf(row, failing) {
  const failure = row.last_error &&
    failing.find((client) => ["user", "client_id", "host", "protocol"].every((field) => client[field] === row[field]));
  if (failure) return ["bad", "failing", failure.error.name];
  if (row.throttling?.ago_ms < RECENT_MS) return ["warn", "throttled"];
  return row.left_ms === null ? ["ok", "connected"] : ["off", `left ${ago(row.left_ms)}`];
}

function trafficLines(topics) {
  if (!topics.length) return "–";
  return topics.map((entry, index) =>
    h(
      "span",
      {},
      index > 0 && h("br"),
      topicLink(entry.topic),
      `: ${bytes(entry.bytes)} (${bytesPerSecond(entry.bytes_per_second)})`,
      entry.records !== null && `, ${plural(entry.records, "record")} (${perSecond(entry.records_per_second)})`,
      `, last ${ago(entry.idle_ms)} at ${entry.address}`,
    )
  );
}

const throttlingText = (throttling) =>
  `by ${throttling.quota} ${ago(throttling.ago_ms)}, ${duration(throttling.total_ms)} in total`;

function errorText(error) {
  const topic = error.topic ? ` of ${error.topic}` : "";
  return `${error.name} in ${error.operation}${topic}, ${ago(error.ago_ms)}`;
}

function details(row) {
  if (!row) return h("p", { class: "notice" }, "The selected client is no longer in the list.");
  return [
    h("h2", {}, nameOf(row)),
    definitionList([
      ["User", userOf(row)],
      ["Host", row.host],
      ["Library", libraryOf(row)],
      ["Brokers", row.brokers.join(", ")],
      [
        row.protocol === "http" ? "Requests" : "Connections",
        `${count(row.connections)} open, ${count(row.total_connections)} in ${duration(row.age_ms)}`,
      ],
      ["Writes", trafficLines(row.writes)],
      ["Reads", trafficLines(row.reads)],
      ["Throttled", row.throttling ? throttlingText(row.throttling) : "–"],
      ["Last error", row.last_error ? errorText(row.last_error) : "–"],
    ]),
    row.topics_truncated && h("p", { class: "notice" }, "This client uses more topics than are listed."),
  ];
}

export default function clients(page) {
  const topic = page.query.get("topic") ?? "";
  page.head(topic ? `Clients of ${topic}` : "Clients", {
    sub: "Busiest first, including those that left in the last ten minutes.",
    back: topic ? ["#/clients", "All clients"] : null,
  });
  const countLabel = h("span", { class: "found", "aria-live": "polite" });
  const search = page.searchField("Search clients", show, { name: "search" });
  const filter = h("input", {
    type: "text",
    placeholder: "Only this topic",
    "aria-label": "Only this topic",
    value: topic,
    on: {
      change: () => {
        location.hash = pageUrl(["clients"], { topic: filter.value.trim(), search: search.value });
      },
    },
  });
  const overflow = h(
    "p",
    { class: "notice", hidden: true },
    "The list is incomplete: a broker had more recent clients or topics than it can remember.",
  );
  const panel = new SelectedRow(page, "client", (key) => details(all.find((row) => keyOf(row) === key)));
  let all = null;
  let failing = [];
  let leftOut = 0;
  const table = new Table({
    label: "Clients",
    key: keyOf,
    empty: "No clients match.",
    columns: [
      {
        title: "Client ID",
        wraps: true,
        of: nameOf,
        draw: (name, row) => panel.button(keyOf(row), name),
        by: nameOf,
      },
      { title: "User", wraps: true, hideIfNarrow: true, of: userOf, by: userOf },
      { title: "Host", wraps: true, hideIfNarrow: true, of: (row) => row.host, by: (row) => row.host },
      { title: "Library", wraps: true, hideIfNarrow: true, of: libraryOf, by: libraryOf },
      {
        title: "Connections",
        kind: "detail",
        numeric: true,
        hideIfNarrow: true,
        of: (row) => count(row.connections),
        by: (row) => row.connections,
      },
      {
        title: "Age",
        kind: "detail",
        numeric: true,
        hideIfNarrow: true,
        of: (row) => duration(row.age_ms),
        by: (row) => row.age_ms,
      },
      { title: "Writes", wraps: true, of: (row) => summary(row.writes), by: (row) => -rateOf(row.writes) },
      { title: "Reads", wraps: true, of: (row) => summary(row.reads), by: (row) => -rateOf(row.reads) },
      {
        title: "State",
        kind: "phase",
        of: (row) => stateOf(row, failing),
        draw: ([kind, text, title]) => state(kind, text, title),
        by: (row) => row.left_ms ?? -1,
      },
    ],
  });
  function show() {
    if (!all) return;
    const word = search.value.trim().toLowerCase();
    const rows = all.filter((row) => searchedTexts(row).some((text) => text.toLowerCase().includes(word)));
    const unlisted = leftOut ? ` (at least ${count(leftOut)} more not listed)` : "";
    setChildren(countLabel, filtered(rows.length, all.length, "client") + unlisted);
    table.setPartial(leftOut > 0 || !overflow.hidden);
    table.set(rows);
    panel.draw();
  }
  table.node.classList.add("clients");
  page.cleanups.push(() => table.close());
  page.node.append(h("div", { class: "tools" }, search, filter, countLabel), overflow, table.node, panel.node);
  page.follow({
    [`/v1/clients?${new URLSearchParams({ topic })}`]: (response) => {
      all = response.clients;
      leftOut = response.clients_left_out;
      overflow.hidden = !response.overflowed;
      show();
    },
    "/v1/clients/notices": (response) => {
      failing = response.notices.map((notice) => notice.client).filter(Boolean);
      show();
    },
  }, 2);
}
