// Routing and the layout shared by all pages.
import { h, visibleText, setChildren } from "./dom.js";
import { plural } from "./format.js";
import { Live, get } from "./live.js";
import { sessionLine, showSession } from "./session.js";
import { errorNotice, problemCount } from "./status.js";

const PAGES = [
  ["", "Overview", "overview"],
  ["brokers", "Brokers", "brokers"],
  ["topics", "Topics", "topics"],
  ["partitions", "Partition health", "partitions"],
  ["messages", "Messages", "messages"],
  ["groups", "Groups", "groups"],
  ["clients", "Clients", "clients"],
  ["dead-letters", "Dead letters", "dead_letters"],
  ["transactions", "Transactions", "transactions"],
  ["compaction", "Compaction", "compaction"],
  ["activity", "Activity", "activity"],
  ["manual", "Manual", "manual"],
];
const DETAIL_PAGES = { topics: "topic", groups: "group", "dead-letters": "letters" };

const main = document.getElementById("main");
const problemBadge = h("span", { class: "count", hidden: true });
const connectionState = h("span", { class: "state off" }, "Connecting");
const hostLabel = h("div", { class: "who" });
const offlineNotice = h("div", { hidden: true });
let brokers = [];
let offlineTimer = 0;
let page = null;
let navigationId = 0;

/** Show how the page is updated. If the broker stays unreachable, link to the dashboards of the other brokers. */
function onConnectionChange(state) {
  const on = state !== "Reconnecting";
  connectionState.className = `state ${on ? "ok" : "warn"}`;
  setChildren(connectionState, state);
  showSession();
  clearTimeout(offlineTimer);
  if (on) {
    offlineNotice.hidden = true;
    get("/v1/brokers").then((response) => { ({ brokers } = response); }, () => {});
  } else offlineTimer = setTimeout(() => {
    const others = brokers.filter((broker) => `${broker.host}:${broker.port}` !== location.host && broker.port);
    setChildren(offlineNotice, h("p", { class: "notice bad", role: "alert" }, `The broker at ${location.host} is not responding. `, others.length ? ["Open the dashboard on ", others.map((broker, index) => [index ? " or " : "", h("a", { href: `${location.protocol}//${broker.host}:${broker.port}/ui/${location.hash}` }, `broker ${broker.broker_id}`)]), "."] : ""));
    offlineNotice.hidden = false;
  }, 1500);
}

/** The current page: its route, its live stream, and the cleanup functions to run on navigation. */
class Page {
  constructor(path, query) {
    this.path = path;
    this.query = query;
    this.cleanups = [];
    this.live = new Live(onConnectionChange);
    this.node = h("div");
    this.errors = h("div");
    this.failures = new Map();
  }

  /** Add the heading, subtitle and action buttons. `this.title` and `this.sub` can be updated later. */
  head(title, { sub = "", back = null, actions = [] } = {}) {
    document.title = `${visibleText(title)} · FlyQ`;
    this.sub = h("p", { class: "sub" }, sub);
    this.title = h("h1", {}, title);
    this.node.append(h("div", { class: "head" }, h("div", { class: "words" }, back && h("a", { class: "crumb", href: back[0] }, `\u2190 ${back[1]}`), this.title, this.sub), actions), this.errors);
  }

  /** Call a handler whenever the response of its path changes: `{path: (response) => ...}`. */
  follow(handlers, every = 1) {
    const parts = Object.entries(handlers).map(([path, handler]) => [path, (response) => this.dispatch(path, response, handler)]);
    for (const source of this.failures.keys()) if (typeof source === "string" && !(source in handlers)) this.setFailure(source, null);
    parts.push(["/v1/cluster/health?lag=1", (response) => this.health(response, handlers["/v1/cluster/health"])]);
    this.live.change(parts.filter(([path]) => path !== "/v1/cluster/health"), every);
  }

  dispatch(path, response, handler) {
    if (response.error && !Array.isArray(response.error)) { this.setFailure(path, response.error.message); return; }
    const missing = response.unavailable_brokers;
    this.setFailure(path, missing && `This page may be incomplete, because ${plural(missing.length, "broker")} did not report. Broker ${missing[0].broker_id}: ${missing[0].reason}`);
    handler(response);
  }

  /** Show or clear the error of a path or function. While there is any, no table says that it is empty. */
  setFailure(source, message) {
    if (message) this.failures.set(source, message); else this.failures.delete(source);
    setChildren(this.errors, [...new Set(this.failures.values())].map(errorNotice));
    this.node.classList.toggle("incomplete", this.failures.size > 0);
  }

  health(response, handler) {
    const total = problemCount(response.counts);
    problemBadge.hidden = !total;
    setChildren(problemBadge, String(total), h("span", { class: "unseen" }, " problems need attention"));
    // The overview, which has a handler, lists this problem itself. Other pages show the lag that the clock inflates.
    const clock = handler ? null : response.reasons?.find((reason) => reason.code === "clock");
    this.setFailure(this.health, clock && `The lag in seconds may be wrong because of ${clock.what}: ${clock.reason}`);
    handler?.(response);
  }

  async run(work) {
    try {
      await work();
      this.setFailure(work, null);
    } catch (error) {
      this.setFailure(work, error.message);
    }
  }

  close() {
    this.live.stop();
    for (const cleanup of this.cleanups) cleanup();
  }
}

/** Decode a URL segment. A group ID may not be valid UTF-8; it then stays percent-encoded. */
const decoded = (part) => { try { return decodeURIComponent(part); } catch { return part; } };

function parseLocation() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  return [path.split("/").filter(Boolean).map(decoded), new URLSearchParams(query)];
}

async function show() {
  const thisNavigation = ++navigationId;
  const [path, query] = parseLocation();
  const route = PAGES.find(([name]) => name === (path[0] ?? "")) ?? PAGES[0];
  const module = await import(`./pages/${path.length > 1 && DETAIL_PAGES[route[0]] ? DETAIL_PAGES[route[0]] : route[2]}.js`);
  if (thisNavigation !== navigationId) return; // the user navigated away during loading
  const navigated = Boolean(page);
  page?.close();
  page = new Page(path, query);
  main.replaceChildren(offlineNotice, page.node);
  for (const entry of document.querySelectorAll("#nav a")) {
    if (entry.dataset.page !== route[0]) { entry.removeAttribute("aria-current"); continue; }
    entry.setAttribute("aria-current", "page");
    entry.parentNode.scrollLeft = entry.offsetLeft - entry.parentNode.clientWidth / 3;
  }
  scrollTo(0, 0);
  if (navigated) main.focus({ preventScroll: true });
  const current = page;
  await current.run(() => module.default(current));
}

function themeSwitch() {
  const dark = () => (document.documentElement.dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";
  const label = () => (dark() ? "Light" : "Dark");
  const button = h("button", { type: "button", class: "plain", title: "Switch theme", on: { click: () => {
    const next = dark() ? "light" : "dark";
    document.documentElement.dataset.theme = next;
    try { localStorage.setItem("flyq-theme", next); } catch { /* it lasts as long as the page */ }
    setChildren(button, label());
  } } }, label());
  return button;
}

addEventListener("keydown", (event) => {
  const first = event.key === "ArrowDown" && event.target.closest("input[type=search]") && main.querySelector("tbody a, tbody button");
  if (first) { event.preventDefault(); first.focus(); return; }
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select, textarea")) return;
  const search = main.querySelector("input[type=search]");
  if (search) { event.preventDefault(); search.focus(); search.select(); }
});

document.querySelector(".skip").addEventListener("click", (event) => { event.preventDefault(); main.focus(); });
document.getElementById("nav").append(...PAGES.map(([path, title]) => h("a", { href: `#/${path}`, "data-page": path }, title, path === "" && problemBadge)));
document.getElementById("foot").append(sessionLine, hostLabel, h("div", { class: "line" }, connectionState, themeSwitch()));
setChildren(hostLabel, location.host);
showSession();
addEventListener("hashchange", show);
show();
