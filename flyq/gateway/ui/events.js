// The event list.
import { arrange, h } from "./dom.js";
import { formatTime } from "./format.js";

export const KINDS = {
  admin: "change",
  leaders: "leaders",
  replicas: "replicas",
  topics: "topics",
  deletions: "deletion",
  brokers: "broker",
  transactions: "transaction",
  slow: "slow",
};

const eventLine = (event) =>
  h(
    "li",
    {},
    h("time", { dateTime: new Date(event.at_ms).toISOString() }, formatTime(event.at_ms)),
    h("span", { class: "kind" }, KINDS[event.kind] ?? event.kind),
    h("span", { class: "text" }, event.topic ? withTopicLink(event) : event.text),
    (event.who || event.broker_id !== null) &&
      h(
        "span",
        { class: "who" },
        [event.who, event.broker_id !== null && `on broker ${event.broker_id}`].filter(Boolean).join(", "),
      ),
  );

/** A list in which a new event leaves the lines of the others in place. */
export class EventList {
  constructor() {
    this.node = h("ul", { class: "events" });
    this.lines = new Map();
  }

  set(events) {
    const lines = new Map();
    for (const event of events) {
      let key = JSON.stringify(event);
      while (lines.has(key)) key += "\n"; // events can be equal
      lines.set(key, this.lines.get(key) ?? eventLine(event));
    }
    this.lines = lines;
    arrange(this.node, [...lines.values()]);
  }
}

/** Turn the topic name in an event's text into a link. */
function withTopicLink({ text, topic }) {
  const position = text.indexOf(topic);
  if (position < 0) return text;
  return [
    text.slice(0, position),
    h("a", { href: `#/topics/${encodeURIComponent(topic)}` }, topic),
    text.slice(position + topic.length),
  ];
}
