// Routing and the layout shared by all pages.
import { connectionState, showAge, showConnection, staleNotice } from "./connection.js";
import { h, setChildren } from "./dom.js";
import { TIME_ZONE } from "./format.js";
import { Page } from "./page.js";
// All pages are loaded at once, because a browser does not repeat an import that has failed while the broker was down.
import activity from "./pages/activity.js";
import brokers from "./pages/brokers.js";
import clients from "./pages/clients.js";
import compaction from "./pages/compaction.js";
import deadLetters from "./pages/dead_letters.js";
import group from "./pages/group.js";
import groups from "./pages/groups.js";
import letters from "./pages/letters.js";
import manual from "./pages/manual.js";
import messages from "./pages/messages.js";
import overview from "./pages/overview.js";
import partitions from "./pages/partitions.js";
import schemas from "./pages/schemas.js";
import subject from "./pages/subject.js";
import topic from "./pages/topic.js";
import topics from "./pages/topics.js";
import transactions from "./pages/transactions.js";
import { hidden, hiddenNote, sessionLine, showSession, watchSession } from "./session.js";
import { problemCount } from "./status.js";
import { Table } from "./table.js";

/** `lists` has the kinds of resources that a page lists, and that ACLs may hide. `detail` is the page of one item. */
const PAGES = [
  { path: "", title: "Overview", show: overview, lists: ["cluster", "topic", "group", "transactional_id"] },
  { path: "brokers", title: "Brokers", show: brokers, needsCluster: true },
  { path: "topics", title: "Topics", show: topics, lists: ["topic"], detail: { show: topic, lists: ["group"] } },
  { path: "partitions", title: "Partition health", show: partitions, lists: ["topic"] },
  { path: "messages", title: "Messages", show: messages, lists: ["topic"], detail: { show: messages } },
  { path: "schemas", title: "Schemas", show: schemas, lists: ["subject"], detail: { show: subject } },
  { path: "groups", title: "Groups", show: groups, lists: ["group"], detail: { show: group } },
  { path: "clients", title: "Clients", show: clients, needsCluster: true },
  { path: "dead-letters", title: "Dead letters", show: deadLetters, needsCluster: true, detail: { show: letters } },
  { path: "transactions", title: "Transactions", show: transactions, lists: ["transactional_id"] },
  { path: "compaction", title: "Compaction", show: compaction, lists: ["topic"] },
  { path: "activity", title: "Activity", show: activity, needsCluster: true },
  { path: "manual", title: "Manual", show: manual },
];

const main = document.getElementById("main");
const problemBadge = h("span", { class: "count", hidden: true });
const timeZoneNote = h("p", { class: "zone" }, `Times are in ${TIME_ZONE}.`);
let page = null;

function onConnectionChange(state) {
  showConnection(state);
  showSession();
  showAge(page);
}

function onHealth(response) {
  const total = problemCount(response.counts);
  problemBadge.hidden = !total;
  setChildren(problemBadge, String(total), h("span", { class: "unseen" }, " problems need attention"));
}

/** Decode a URL segment. A group ID may not be valid UTF-8; it then stays percent-encoded. */
const decoded = (part) => {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
};

function parseLocation() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split(/\?(.*)/);
  return [path.split("/").filter(Boolean).map(decoded), new URLSearchParams(query)];
}

function markInNavigation(path) {
  for (const entry of document.querySelectorAll("#nav a")) {
    if (entry.dataset.page !== path) {
      entry.removeAttribute("aria-current");
      continue;
    }
    entry.setAttribute("aria-current", "page");
    entry.parentNode.scrollLeft = entry.offsetLeft - entry.parentNode.clientWidth / 3;
  }
}

function show() {
  const [path, query] = parseLocation();
  const route = PAGES.find((entry) => entry.path === (path[0] ?? "")) ?? PAGES[0];
  const view = (path.length > 1 && route.detail) || route;
  const navigated = Boolean(page);
  page?.close();
  const current = page = new Page(path, query, { onConnectionChange, onHealth });
  Table.page = page;
  main.replaceChildren(staleNotice, page.node, timeZoneNote);
  markInNavigation(route.path);
  scrollTo(0, 0);
  if (navigated) main.focus({ preventScroll: true });
  setChildren(page.hiddenNote, hiddenNote(view.needsCluster ? ["cluster"] : view.lists ?? []));
  if (view.needsCluster && hidden.has("cluster")) page.head(route.title);
  else page.run(() => view.show(current));
  // A page without live data of its own still needs to notice that the broker has stopped responding.
  if (!page.live.subscriptions.length) page.follow({}, 2);
  showAge(page);
}

function themeSwitch() {
  const dark = () =>
    (document.documentElement.dataset.theme ??
      (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";
  const label = () => (dark() ? "Light" : "Dark");
  const button = h("button", {
    type: "button",
    class: "plain",
    title: "Switch theme",
    on: {
      click: () => {
        const next = dark() ? "light" : "dark";
        document.documentElement.dataset.theme = next;
        try {
          localStorage.setItem("flyq-theme", next);
        } catch { /* it lasts as long as the page */ }
        setChildren(button, label());
      },
    },
  }, label());
  return button;
}

addEventListener("keydown", (event) => {
  if (event.key === "Escape" && page?.onEscape) {
    event.preventDefault();
    page.onEscape();
    return;
  }
  const first = event.key === "ArrowDown" && event.target.closest("input[type=search]") &&
    main.querySelector("tbody a, tbody button");
  if (first) {
    event.preventDefault();
    first.focus();
    return;
  }
  if (
    event.key !== "/" || event.ctrlKey || event.metaKey || event.altKey ||
    event.target.closest("input, select, textarea")
  ) return;
  const search = [...main.querySelectorAll("input[type=search]")].find((input) => input.offsetParent);
  if (search) {
    event.preventDefault();
    search.focus();
    search.select();
  }
});

document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
document.getElementById("nav").append(
  ...PAGES.map(({ path, title }) =>
    h("a", { href: `#/${path}`, "data-page": path }, title, path === "" && problemBadge)
  ),
);
document.getElementById("foot").append(
  sessionLine,
  h("div", { class: "who" }, location.host),
  h("div", { class: "line" }, connectionState, themeSwitch()),
);
await watchSession();
addEventListener("hashchange", show);
show();
setInterval(() => {
  if (!document.hidden) showAge(page);
}, 500);
