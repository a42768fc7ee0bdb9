// Status indicators, which never rely on colour alone.
import { h, pageUrl } from "./dom.js";
import { count, plural } from "./format.js";
import { message } from "./markdown.js";

/** A status badge. `kind` is ok, warn, bad or off. */
export const state = (kind, text, title) => h("span", { class: `state ${kind}`, title }, text);

/** Make a function that draws a state say "unknown" if it gets none. */
export const orUnknown = (draw) => (value, ...more) => (value ? draw(value, ...more) : state("off", "unknown"));

/** A message shown in place of missing content. */
export const notice = (text, ...more) => h("p", { class: "notice" }, text, ...more);

/** A missing permission is no fault, so it is only a note. */
export const errorNotice = (
  error,
) => (error.name === "NotAuthorized"
  ? h("p", { class: "notice access" }, "Hidden from you: ", message(error.message))
  : h("p", { class: "notice bad", role: "alert" }, message(error.message ?? String(error))));

/** Say where open transactions have stopped a read. `heldBack` is that field of a response. */
export function heldBackNotice(topic, heldBack = []) {
  const [first] = heldBack;
  const offsets = heldBack.reduce((sum, { offset, end }) => sum + end - offset, 0);
  return first &&
    h(
      "p",
      { class: "notice access held" },
      `Reading stopped at offset ${count(first.offset)} of partition ${first.partition}${
        heldBack.length > 1 ? ` and in ${plural(heldBack.length - 1, "other partition")}` : ""
      }, where `,
      h("a", { href: pageUrl(["transactions"], { search: `${topic}-${first.partition}` }) }, "a transaction is open"),
      `. This leaves ${plural(offsets, "offset")} unread.`,
    );
}

/** Render `[name, value]` pairs, skipping falsy entries. */
export const definitionList = (pairs) =>
  h(
    "dl",
    { class: "facts" },
    pairs.filter(Boolean).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))),
  );

/** The kind of badge for some problems, each of which has the `severity` that the broker has given it. */
export function colourOf(problems) {
  if (!problems.length) return "ok";
  return problems.some(({ severity }) => severity === "error") ? "bad" : "warn";
}

/** More problems of one kind count as one, because they usually share a cause such as a failed broker. */
export const MAX_LISTED_PER_KIND = 3;

/** Count the problems to display. `counts` maps each problem code to its number of occurrences. */
export const problemCount = (counts) =>
  Object.values(counts ?? {}).reduce((sum, total) => sum + (total > MAX_LISTED_PER_KIND ? 1 : total), 0);

/** Summarize partition problems by kind in one badge, coloured by the most severe. */
export function problemSummary(problems) {
  const kinds = new Map();
  for (const problem of problems) kinds.set(problem.kind, (kinds.get(problem.kind) ?? 0) + 1);
  if (!kinds.size) return state("ok", "healthy");
  const labels = [...kinds].map(([kind, total]) =>
    `${total > 1 ? `${total} ` : ""}${kind.replace("-min-isr", " min ISR").replaceAll("-", " ")}`
  );
  return state(colourOf(problems), labels.join(", "), problems.map((problem) => problem.reason).join("\n"));
}

/** Percent-encode an ID that a broker has displayed, with `\xNN` for backslashes and bytes that are not UTF-8. */
const encodedId = (text) => encodeURIComponent(text).replace(/%5Cx([0-9a-f]{2})/g, (_, hex) => `%${hex.toUpperCase()}`);

const groupPages = { list: "#/groups", of: (name) => `#/groups/${encodedId(name)}` };
const topicPage = (name) => pageUrl(["topics", name]);

/** By the kind of a finding's subject: the page that lists all of that kind, and the page of one. */
const PAGES = {
  broker: { list: "#/brokers", of: () => "#/brokers" },
  client: { list: "#/clients", of: () => "#/clients" },
  topic: { list: "#/topics", of: topicPage },
  partition: { list: "#/partitions?problems=1", of: topicPage },
  group: groupPages,
  queue: groupPages,
  "dead-letters": { list: "#/dead-letters", of: (name) => pageUrl(["dead-letters", name]) },
  transaction: { list: "#/transactions", of: (name) => pageUrl(["transactions"], { selected: name }) },
};

/** Return the URL of the page for a finding's subject, if it has one. */
export const linkFor = (subject) => PAGES[subject?.kind]?.of(subject.name);
export const listFor = (subject) => PAGES[subject?.kind]?.list;
