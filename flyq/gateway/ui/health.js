// Health problems and their runbook entries.
import { h, plain, put } from "./dom.js";
import { many } from "./format.js";
import { get } from "./live.js";
import { APART, BAD, place, state } from "./status.js";

let runbook = null;

/** `code` in a paragraph of the runbook. */
const inline = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", {}, part) : part));

async function advice(code, node) {
  runbook ??= get("runbook.json");
  const entry = (await runbook)[code];
  put(node, entry ? entry.map((part) => (Array.isArray(part) ? h("ul", {}, part.map((item) => h("li", {}, inline(item)))) : h("p", {}, inline(part)))) : h("p", {}, `docs/runbook.md#${code}`));
}

/** One entry a reason; of many of a kind the first, and their number. */
export class Reasons {
  constructor() {
    this.node = h("ul", { class: "reasons", hidden: true });
    this.made = new Map();
  }

  set(answer) {
    const kinds = new Map();
    for (const reason of answer.reasons) {
      if (!kinds.has(reason.code)) kinds.set(reason.code, []);
      kinds.get(reason.code).push(reason);
    }
    const worst = [...kinds].sort(([one], [other]) => BAD.has(other) - BAD.has(one));
    const lines = worst.flatMap(([code, reasons]) => {
      const all = answer.counts[code] ?? reasons.length;
      return all <= APART ? reasons.map((one) => this.line(`${code} ${one.what}`, one, one.what, one.reason)) : [this.line(code, reasons[0], many(all, /^(broker|group) /.exec(reasons[0].what)?.[1] ?? "partition"), `${reasons[0].what}: ${reasons[0].reason}`)];
    });
    this.node.replaceChildren(...lines);
    this.node.hidden = !lines.length;
  }

  line(key, reason, what, text) {
    const made = this.made.get(key) ?? this.make(reason);
    this.made.set(key, made);
    const href = place(reason.what);
    put(made.what, state(BAD.has(reason.code) ? "bad" : "warn", href ? h("a", { href: what === reason.what || !href.startsWith("#/topics/") ? href : "#/partitions?problems=1" }, what) : what));
    put(made.why, text);
    return made.line;
  }

  make(reason) {
    const what = h("span", { class: "what" });
    const why = h("span", { class: "why" });
    const more = h("div", { class: "advice", hidden: true });
    const how = h("button", { type: "button", class: "plain how", "aria-expanded": "false", "aria-label": `What to do: ${plain(reason.code)}`, on: { click: () => {
      more.hidden = !more.hidden;
      how.setAttribute("aria-expanded", String(!more.hidden));
      if (!more.firstChild) advice(reason.code, more);
    } } }, "What to do");
    return { what, why, line: h("li", {}, what, why, how, more) };
  }
}
