// Recent events on all brokers.
import { button, h, setChildren } from "../dom.js";
import { EventList } from "../events.js";
import { plural } from "../format.js";

const FILTERS = [
  ["admin", "Changes"],
  ["leaders", "Leaders"],
  ["replicas", "Replicas"],
  ["topics", "Topics"],
  ["deletions", "Deletions"],
  ["brokers", "Brokers"],
  ["transactions", "Transactions"],
  ["slow", "Slow requests"],
];

export default function activity(page) {
  page.head("Activity", {
    sub: "Each broker keeps the last few hundred events of each kind in memory until it restarts.",
  });
  const countLabel = h("span", { class: "found" });
  const search = page.searchField("Search activity", show, { placeholder: "Search" });
  const selectedKinds = new Set(page.query.get("kinds")?.split(","));
  const chips = FILTERS.map(([kind, title]) => {
    const toggle = (event) => {
      if (!selectedKinds.delete(kind)) selectedKinds.add(kind);
      event.currentTarget.setAttribute("aria-pressed", String(selectedKinds.has(kind)));
      page.remember({ kinds: [...selectedKinds].join() });
      show();
    };
    return button({ class: "button", "aria-pressed": String(selectedKinds.has(kind)) }, toggle, title);
  });
  const list = new EventList();
  let events = null;
  let leftOut = 0;
  function show() {
    if (!events) return;
    const word = search.value.trim().toLowerCase();
    const rows = events.filter((event) =>
      (!selectedKinds.size || selectedKinds.has(event.kind)) &&
      `${event.text} ${event.who}`.toLowerCase().includes(word)
    );
    setChildren(
      countLabel,
      plural(rows.length, "event"),
      leftOut ? ` (${plural(leftOut, "older event")} omitted)` : "",
    );
    list.set(rows);
  }
  page.node.append(h("div", { class: "tools" }, search, chips, countLabel), list.node);
  page.follow({
    "/v1/activity?limit=500": (response) => {
      ({ events, events_left_out: leftOut } = response);
      show();
    },
  });
}
