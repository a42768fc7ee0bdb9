// Health problems and their runbook entries.
import { arrange, h, setChildren, visibleText } from "./dom.js";
import { plural } from "./format.js";
import { get } from "./live.js";
import { inline, message } from "./markdown.js";
import { CRITICAL_CODES, linkFor, MAX_LISTED_PER_KIND, state } from "./status.js";

const MAX_NAMED_GROUPS = 10;

let runbook = null;

async function advice(code, node) {
  runbook ??= await get("runbook.json").catch(() => null);
  // If it could not be loaded, the next click tries again.
  const entry = runbook?.[code] ?? ["See [the runbook](runbook.md)."];
  const render = (text) => inline(text, "runbook.md");
  setChildren(
    node,
    entry.map((part) => (Array.isArray(part)
      ? h(
        "ul",
        {},
        part.map((item) => h("li", {}, render(item))),
      )
      : h("p", {}, render(part)))
    ),
  );
}

/** Describe the first of many problems. Further groups are named, because each is a separate application. */
function examples([first, ...others], total) {
  const text = [first.what, ": ", message(first.reason)];
  if (!first.what.startsWith("group ") || !others.length) return text;
  const names = others.slice(0, MAX_NAMED_GROUPS - 1).map((reason) => reason.what.slice("group ".length));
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

  set(response) {
    const kinds = new Map();
    for (const reason of response.reasons) {
      if (!kinds.has(reason.code)) kinds.set(reason.code, []);
      kinds.get(reason.code).push(reason);
    }
    const bySeverity = [...kinds].sort(([first], [other]) => CRITICAL_CODES.has(other) - CRITICAL_CODES.has(first));
    const lines = bySeverity.flatMap(([code, reasons]) => {
      const total = response.counts?.[code] ?? reasons.length;
      return total <= MAX_LISTED_PER_KIND
        ? reasons.map((first) => this.line(`${code} ${first.what}`, first, first.what, message(first.reason)))
        : [
          this.line(
            code,
            reasons[0],
            plural(total, /^(broker|group|topic|transaction) /.exec(reasons[0].what)?.[1] ?? "partition"),
            examples(reasons, total),
          ),
        ];
    });
    this.show(lines);
  }

  show(lines) {
    for (const [key, { line }] of this.entries) if (!lines.includes(line)) this.entries.delete(key);
    arrange(this.node, lines);
    this.node.hidden = !lines.length;
  }

  severity(code) {
    return CRITICAL_CODES.has(code) ? "bad" : "warn";
  }

  link(subject) {
    return linkFor(subject);
  }

  line(key, reason, what, text) {
    const entries = this.entries.get(key) ?? this.createEntry(reason);
    this.entries.set(key, entries);
    const href = !this.isExpanded && this.link(reason.what);
    setChildren(
      entries.what,
      state(
        this.severity(reason.code),
        href
          ? h("a", {
            href: what === reason.what
              ? href
              : href.startsWith("#/topics/")
              ? "#/partitions?problems=1"
              : /^#\/[^/?]*/.exec(href)[0],
          }, what)
          : what,
      ),
    );
    setChildren(entries.why, text);
    return entries.line;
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
          if (!advicePanel.hidden) advice(reason.code, advicePanel);
        },
      },
    }, "What to do");
    if (this.isExpanded) adviceButton.click();
    return { what, why, line: h("li", {}, what, why, adviceButton, advicePanel) };
  }
}

/** Information that leaves the cluster healthy. Each subject has its own entry, because they rarely share a cause. */
export class Notices extends Reasons {
  severity() {
    return "off";
  }

  /** Unlike a problem, a notice about a topic does not concern dead letters. */
  link(subject) {
    return subject.startsWith("topic ")
      ? `#/topics/${encodeURIComponent(subject.slice("topic ".length))}`
      : linkFor(subject);
  }

  set(notices) {
    const lines = new Map();
    for (const notice of notices) {
      let key = `${notice.code} ${notice.what}`;
      while (lines.has(key)) key += "\n"; // clients can share an ID
      lines.set(key, this.line(key, notice, notice.what, message(notice.reason)));
    }
    this.show([...lines.values()]);
  }
}
