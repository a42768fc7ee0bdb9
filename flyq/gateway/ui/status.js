// Status indicators, which never rely on colour alone.
import { h } from "./dom.js";

/** `kind`: ok, warn, bad or off. */
export const state = (kind, text, title) => h("span", { class: `state ${kind}`, title }, text);

/** A sentence in place of what cannot be shown, with what to do. */
export const notice = (text, ...more) => h("p", { class: "notice" }, text, ...more);

export const errorNotice = (error) => h("p", { class: "notice bad", role: "alert" }, error?.message ?? String(error));

/** Names and values, one below the other. */
export const definitionList = (pairs) => h("dl", { class: "facts" }, pairs.filter(Boolean).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));

/** Reasons that block clients; the others are less urgent. */
export const CRITICAL_CODES = new Set(["broker-fenced", "offline", "leaderless", "broker-failed", "no-controller", "quorum", "damaged-data", "data-loss", "broker-unreachable", "disk-full", "disk-stalled", "under-min-isr"]);

/** Of one kind so many are told apart; more are one thing with one cause, mostly a broker that is gone. */
export const MAX_LISTED_PER_KIND = 3;

/** How many things there are to look at; `counts` has the reasons of each kind. */
export const problemCount = (counts) => Object.values(counts ?? {}).reduce((sum, total) => sum + (total > MAX_LISTED_PER_KIND ? 1 : total), 0);

/** What is wrong with partitions, by kind: the worst decides the mark. */
export function problemSummary(problems) {
  const kinds = new Map();
  for (const problem of problems) kinds.set(problem.kind, (kinds.get(problem.kind) ?? 0) + 1);
  if (!kinds.size) return state("ok", "healthy");
  const labels = [...kinds].map(([kind, total]) => `${total > 1 ? `${total} ` : ""}${kind.replace("-min-isr", " min ISR").replaceAll("-", " ")}`);
  return state([...kinds.keys()].some((kind) => CRITICAL_CODES.has(kind)) ? "bad" : "warn", labels.join(", "), problems.map((problem) => problem.reason).join("\n"));
}

/** Where something of a reason (`broker 2`, `orders-3`) is to be seen. */
export function linkFor(subject) {
  if (/^broker \d+$/.test(subject)) return "#/brokers";
  if (subject.startsWith("group ")) return "#/groups";
  const found = /^(.+)-\d+$/.exec(subject);
  return found ? `#/topics/${encodeURIComponent(found[1])}` : null;
}
