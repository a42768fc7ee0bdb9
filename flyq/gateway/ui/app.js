// Routing and the layout shared by all pages.
import { h, plain, put } from "./dom.js";
import { Live, get } from "./live.js";
import { problem, things } from "./status.js";

const PAGES = [
  ["", "Overview", "overview"],
  ["brokers", "Brokers", "brokers"],
  ["topics", "Topics", "topics"],
  ["partitions", "Partition health", "partitions"],
  ["messages", "Messages", "messages"],
  ["groups", "Groups", "groups"],
  ["compaction", "Compaction", "compaction"],
  ["activity", "Activity", "activity"],
];
const INNER = { topics: "topic", groups: "group" };

const main = document.getElementById("main");
const unwell = h("span", { class: "count", hidden: true });
const link = h("span", { class: "state off" }, "Connecting");
const who = h("div", { class: "who" });
const away = h("div", { hidden: true });
let brokers = [];
let silence = 0;
let page = null;
let turn = 0;

/** The stream is there, or is not: then other brokers can be looked at, which know the whole cluster too. */
function connected(on) {
  link.className = `state ${on ? "ok" : "warn"}`;
  put(link, on ? "Live" : "Reconnecting");
  clearTimeout(silence);
  if (on) {
    away.hidden = true;
    get("/v1/brokers").then((answer) => { ({ brokers } = answer); }, () => {});
  } else silence = setTimeout(() => {
    const others = brokers.filter((broker) => `${broker.host}:${broker.port}` !== location.host && broker.port);
    put(away, h("p", { class: "notice bad", role: "alert" }, `The broker at ${location.host} is not responding. `, others.length ? ["Open the dashboard on ", others.map((broker, at) => [at ? " or " : "", h("a", { href: `${location.protocol}//${broker.host}:${broker.port}/ui/${location.hash}` }, `broker ${broker.broker_id}`)]), "."] : ""));
    away.hidden = false;
  }, 1500);
}

/** What a page has: its place, its stream, and what is to be done when it goes. */
class Page {
  constructor(path, query) {
    this.path = path;
    this.query = query;
    this.ends = [];
    this.live = new Live(connected);
    this.node = h("div");
    this.faults = h("div");
  }

  /** Title, a sentence, and what can be done. Both may change. */
  head(title, { sub = "", back = null, actions = [] } = {}) {
    document.title = `${plain(title)} · FlyQ`;
    this.sub = h("p", { class: "sub" }, sub);
    this.title = h("h1", {}, title);
    this.node.append(h("div", { class: "head" }, h("div", { class: "words" }, back && h("a", { class: "crumb", href: back[0] }, `\u2190 ${back[1]}`), this.title, this.sub), actions), this.faults);
  }

  /** Hear these answers whenever they change: `{path: (answer) => ...}`. */
  follow(heard, every = 1) {
    const parts = Object.entries(heard).map(([path, hear]) => [path, (answer) => this.hear(path, answer, hear)]);
    parts.push(["/v1/cluster/health?lag=1", (answer) => this.health(answer, heard["/v1/cluster/health"])]);
    this.live.change(parts.filter(([path]) => path !== "/v1/cluster/health"), every);
  }

  hear(path, answer, hear) {
    if (answer.error && !Array.isArray(answer.error)) { put(this.faults, problem(answer.error)); return; }
    put(this.faults);
    hear(answer);
  }

  health(answer, hear) {
    const found = things(answer.counts);
    unwell.hidden = !found;
    put(unwell, String(found), h("span", { class: "unseen" }, " problems need attention"));
    hear?.(answer);
  }

  async run(work) {
    try { await work(); } catch (error) { put(this.faults, problem(error)); }
  }

  close() {
    this.live.stop();
    for (const end of this.ends) end();
  }
}

/** Ids of groups may be bytes that are no text: these stay as they are in the address. */
const decoded = (part) => { try { return decodeURIComponent(part); } catch { return part; } };

function where() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  return [path.split("/").filter(Boolean).map(decoded), new URLSearchParams(query)];
}

async function show() {
  const mine = ++turn;
  const [path, query] = where();
  const known = PAGES.find(([name]) => name === (path[0] ?? "")) ?? PAGES[0];
  const module = await import(`./pages/${path.length > 1 && INNER[known[0]] ? INNER[known[0]] : known[2]}.js`);
  if (mine !== turn) return; // the user navigated away during loading
  const moved = Boolean(page);
  page?.close();
  page = new Page(path, query);
  main.replaceChildren(away, page.node);
  for (const entry of document.querySelectorAll("#nav a")) {
    if (entry.dataset.page !== known[0]) { entry.removeAttribute("aria-current"); continue; }
    entry.setAttribute("aria-current", "page");
    entry.parentNode.scrollLeft = entry.offsetLeft - entry.parentNode.clientWidth / 3;
  }
  scrollTo(0, 0);
  if (moved) main.focus({ preventScroll: true });
  const now = page;
  await now.run(() => module.default(now));
}

function themeSwitch() {
  const dark = () => (document.documentElement.dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";
  const label = () => (dark() ? "Light" : "Dark");
  const button = h("button", { type: "button", class: "plain", title: "Switch theme", on: { click: () => {
    const next = dark() ? "light" : "dark";
    document.documentElement.dataset.theme = next;
    try { localStorage.setItem("flyq-theme", next); } catch { /* it lasts as long as the page */ }
    put(button, label());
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
document.getElementById("nav").append(...PAGES.map(([path, title]) => h("a", { href: `#/${path}`, "data-page": path }, title, path === "" && unwell)));
document.getElementById("foot").append(who, h("div", { class: "line" }, link, themeSwitch()));
put(who, location.host);
addEventListener("hashchange", show);
show();
