// Health problems and their runbook entries.
import { arrange, h, setChildren, visibleText } from "./dom.js";
import { plural } from "./format.js";
import { get } from "./live.js";
import { inline, message } from "./markdown.js";
import { colourOf, linkFor, listFor, MAX_LISTED_PER_KIND, state } from "./status.js";

const MAX_NAMED_GROUPS = 10;

let runbook = null;

/** Show the advice for this finding, if it has any, and then the runbook's entry for its code. */
async function showAdvice({ code, advice }, node) {
  runbook ??= await get("runbook.json").catch(() => null);
  // If it could not be loaded, the next click tries again.
  const entry = runbook?.[code] ?? ["See [the runbook](runbook.md)."];
  const render = (text) => inline(text, "runbook.md");
  const list = (items) => h("ul", {}, items.map((item) => h("li", {}, render(item))));
  const parts = entry.map((part) => (Array.isArray(part) ? list(part) : h("p", {}, render(part))));
  setChildren(node, advice && h("p", {}, "Next: ", message(advice), "."), parts);
}

export const isAboutGroup = ({ subject }) => subject?.kind === "group" || subject?.kind === "queue";

/** The noun for many problems of one code. */
function nounOf({ subject }) {
  if (subject?.kind === "dead-letters") return "topic";
  return subject?.kind ?? "finding";
}

/** Describe the first of many problems. Further groups are named, because each is a separate application. */
function examples([first, ...others], total) {
  const text = [first.what, ": ", message(first.reason)];
  if (!isAboutGroup(first) || !others.length) return text;
  const names = others.slice(0, MAX_NAMED_GROUPS - 1).map((reason) => reason.subject?.name ?? reason.what);
  const more = total - 1 - names.length;
  return [text, `. Also affected: ${names.join(", ")}${more ? ` and ${more} more` : ""}`];
}

/** The list of health problems. Many problems of one kind share an entry, with their count and the first example. */
export class Reasons {
  /** On the page of a single subject, `isExpanded` shows the advice at once. */
  constructor({ isExpanded = false } = {}) {
    this.isExpanded = isExpanded;
    this.node = h("ul", { class: isExpanded ? "reasons expanded" : "reasons", hidden: true });
    this.entries = new Map();
  }

  /** The broker lists the most severe problems first. */
  set(response) {
    const kinds = new Map();
    for (const reason of response.reasons) {
      if (!kinds.has(reason.code)) kinds.set(reason.code, []);
      kinds.get(reason.code).push(reason);
    }
    const lines = new Map();
    for (const [code, reasons] of kinds) {
      const total = response.counts?.[code] ?? reasons.length;
      if (total <= MAX_LISTED_PER_KIND) {
        for (const reason of reasons) this.addLine(lines, reason);
      } else {
        const [first] = reasons;
        const label = plural(total, nounOf(first));
        lines.set(code, this.line(code, first, label, listFor(first.subject), examples(reasons, total)));
      }
    }
    this.show([...lines.values()]);
  }

  /** Add the line of one finding to a map by key. Findings can share their code and subject. */
  addLine(lines, reason) {
    let key = `${reason.code} ${reason.what}`;
    while (lines.has(key)) key += "\n";
    lines.set(key, this.line(key, reason, reason.what, linkFor(reason.subject), message(reason.reason)));
  }

  show(lines) {
    for (const [key, { line }] of this.entries) if (!lines.includes(line)) this.entries.delete(key);
    arrange(this.node, lines);
    this.node.hidden = !lines.length;
  }

  colour(reason) {
    return colourOf([reason]);
  }

  line(key, reason, label, href, text) {
    const entry = this.entries.get(key) ?? this.createEntry(reason);
    entry.reason = reason;
    this.entries.set(key, entry);
    setChildren(entry.what, state(this.colour(reason), href && !this.isExpanded ? h("a", { href }, label) : label));
    setChildren(entry.why, text);
    return entry.line;
  }

  createEntry(reason) {
    const what = h("span", { class: "what" });
    const why = h("span", { class: "why" });
    const advicePanel = h("div", { class: "advice", hidden: true });
    const adviceButton = h("button", {
      type: "button",
      class: "plain how",
      "aria-expanded": "false",
      "aria-label": `What to do: ${visibleText(reason.code)}`,
      on: {
        click: () => {
          advicePanel.hidden = !advicePanel.hidden;
          adviceButton.setAttribute("aria-expanded", String(!advicePanel.hidden));
          if (!advicePanel.hidden) showAdvice(entry.reason, advicePanel);
        },
      },
    }, "What to do");
    const entry = { reason, what, why, line: h("li", {}, what, why, adviceButton, advicePanel) };
    if (this.isExpanded) adviceButton.click();
    return entry;
  }
}

/** Information that leaves the cluster healthy. Each subject has its own entry, because they rarely share a cause. */
export class Notices extends Reasons {
  colour() {
    return "off";
  }

  set(notices) {
    const lines = new Map();
    for (const notice of notices) this.addLine(lines, notice);
    this.show([...lines.values()]);
  }
}
