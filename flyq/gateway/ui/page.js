// What every page shares: its heading, URL, live data and errors, and the age of its data.
import { h, setChildren, visibleText } from "./dom.js";
import { plural } from "./format.js";
import { Live, PATIENCE_MS, pause } from "./live.js";
import { errorNotice } from "./status.js";

export const HEALTH = "/v1/cluster/health?lag=1&partial=1";
const RETRY_MS = 2000;
const FOLLOW_DELAY_MS = 120;
const DELETIONS = ["UnknownTopic", "UnknownGroup"];
const NO_CONTROLLER = {
  message: "The cluster has no controller, so the state of its partitions is unknown. " +
    "Leaders and replicas are shown as last recorded.",
};

/** The current page. `path` and `query` are its route, and `onHealth` receives the cluster's problems. */
export class Page {
  constructor(path, query, { onConnectionChange, onHealth }) {
    Object.assign(this, { path, query, onHealth });
    this.cleanups = [];
    this.live = new Live(onConnectionChange);
    this.node = h("div");
    this.errors = h("div", { class: "failures" });
    this.hiddenNote = h("div");
    this.failures = new Map();
    /** For each followed path, when its data was last known to be current. */
    this.currentAt = new Map();
    this.answeredAt = null;
    /** The followed paths whose topic or group does not exist. */
    this.deleted = new Set();
    this.isStale = false;
    this.isClosed = false;
    /** Called when `isStale` or `knowsPartitions` changes or a path fails, to replace outdated figures. */
    this.onStatusChange = () => {};
    this.onEscape = null;
  }

  /** Add the heading, subtitle and action buttons. `this.title` and `this.sub` can be updated later. */
  head(title, { sub = "", back = null, actions = [] } = {}) {
    document.title = `${visibleText(title)} · FlyQ`;
    this.sub = h("p", { class: "sub" }, sub);
    this.title = h("h1", {}, title);
    this.node.append(
      h(
        "div",
        { class: "head" },
        h(
          "div",
          { class: "words" },
          back && h("a", { class: "crumb", href: back[0] }, `\u2190 ${back[1]}`),
          this.title,
          this.sub,
        ),
        actions,
      ),
      this.hiddenNote,
      this.errors,
    );
  }

  /** Store parameters in the URL, and remove the empty ones. With `isStep`, the Back button undoes that. */
  remember(parameters, { isStep = false } = {}) {
    if (this.isClosed) return;
    const before = String(this.query);
    for (const [name, value] of Object.entries(parameters)) {
      if (value) this.query.set(name, value === true ? "1" : value);
      else this.query.delete(name);
    }
    if (String(this.query) === before) return;
    history[isStep ? "pushState" : "replaceState"](
      null,
      "",
      `${location.hash.split("?")[0]}${this.query.size ? `?${this.query}` : ""}`,
    );
  }

  /** Create a search field whose text is kept in the URL. */
  searchField(label, onInput, { name = "q", placeholder = label } = {}) {
    const input = h("input", {
      type: "search",
      class: "search",
      placeholder: `${placeholder}  ( / )`,
      "aria-label": label,
      value: this.query.get(name),
      on: {
        input: () => {
          onInput();
          this.remember({ [name]: input.value });
        },
      },
    });
    return input;
  }

  /** Create a checkbox whose state is kept in the URL. */
  checkbox(name, onChange) {
    const change = ({ target }) => {
      this.remember({ [name]: target.checked });
      onChange();
    };
    return h("input", { type: "checkbox", checked: this.query.has(name), on: { change } });
  }

  /** Move the focus to a panel of details. Escape then calls `close`. */
  enterPanel(node, close) {
    node.tabIndex = -1;
    node.focus();
    this.onEscape = close;
  }

  /** Return the focus from a closed panel to the control that opens it, if that still exists. */
  leavePanel(opener) {
    this.onEscape = null;
    (opener ?? this.node.closest("main"))?.focus();
  }

  /** Call a handler with each new or confirmed response of its path: `{path: (response) => ...}`. */
  follow(handlers, every = 1) {
    if (this.isClosed) return;
    const since = this.isStale ? this.updatedAt ?? Date.now() : Date.now();
    this.currentAt = new Map(Object.keys(handlers).map((path) => [path, this.currentAt.get(path) ?? since]));
    for (const source of this.failures.keys()) {
      if (typeof source === "string" && !(source in handlers)) this.setFailure(source, null);
    }
    this.deleted = new Set([...this.deleted].filter((path) => path in handlers));
    const shown = new Set();
    const parts = Object.entries(handlers).map((
      [path, handler],
    ) => [path, (response) => this.dispatch(path, response, handler, shown)]);
    if (!(HEALTH in handlers)) parts.push([HEALTH, (response) => this.health(response, true)]);
    this.live.change(parts, every);
  }

  /** Like `follow`, for the rows on the screen: wait until scrolling pauses, and keep a stream with the same paths. */
  followSoon(handlers, every = 1) {
    clearTimeout(this.followTimer);
    this.followTimer = setTimeout(() => {
      const paths = Object.keys(handlers);
      if (paths.join("\n") !== this.followedPaths) this.follow(handlers, every);
      this.followedPaths = paths.join("\n");
    }, this.followTimer ? FOLLOW_DELAY_MS : 0);
  }

  /** Pass a response on, or show its error. `shown` has the paths whose data is on the page. */
  dispatch(path, response, handler, shown) {
    if (path === HEALTH) this.health(response, this.path.length > 0);
    // That a topic or group has been deleted is an answer, and its old data must go.
    if (this.path.length > 1 && DELETIONS.includes(response.error?.name)) this.deleted.add(path);
    else if (!response.error) this.deleted.delete(path);
    this.node.classList.toggle("deleted", this.deleted.size > 0);
    if (response.error) {
      if (!shown.has(path) || this.deleted.has(path)) this.currentAt.delete(path);
      this.setFailure(path, response.error);
      this.onStatusChange();
      return;
    }
    shown.add(path);
    this.currentAt.set(path, this.answeredAt = Date.now());
    const missing = response.unavailable_brokers;
    this.setFailure(
      path,
      missing &&
        {
          message: `This page may be incomplete, because ${plural(missing.length, "broker")} did not report. Broker ${
            missing[0].broker_id
          }: ${missing[0].reason}`,
        },
    );
    handler(response);
  }

  /** The overview lists a wrong clock and a missing controller as problems. Other pages warn of what these distort. */
  health(response, warns) {
    if (!response.error) this.answeredAt = Date.now();
    const clock = warns && response.reasons?.find((reason) => reason.code === "clock");
    this.setFailure(
      this.health,
      clock && { message: `The lag in seconds may be wrong because of ${clock.what}: ${clock.reason}` },
    );
    const lacksController = Boolean(
      warns && response.reasons?.some(({ code, what }) => code === "no-controller" && what === "cluster"),
    );
    if (!response.error && lacksController !== this.failures.has(NO_CONTROLLER)) {
      this.setFailure(NO_CONTROLLER, lacksController && NO_CONTROLLER);
      this.onStatusChange();
    }
    this.onHealth(response);
  }

  /** Only a controller records that a broker has failed. Without one, its partitions still look healthy. */
  get knowsPartitions() {
    return !this.isStale && !this.failures.has(NO_CONTROLLER);
  }

  /** When all of the page's data was last known to be current, or null if it never was. */
  get updatedAt() {
    return this.answeredAt && Math.min(this.answeredAt, ...this.currentAt.values());
  }

  /** Mark the page as old if the broker is unreachable, or if an update is overdue. */
  checkAge(isUnreachable) {
    const oldest = Math.min(...this.currentAt.values());
    const isStale = isUnreachable || Date.now() - oldest > this.live.interval * 1000 + PATIENCE_MS;
    if (isStale === this.isStale) return;
    this.isStale = isStale;
    this.node.classList.toggle("stale", isStale);
    this.onStatusChange();
  }

  /** Show or clear the error of a path or function. While there is any, no table says that it is empty. */
  setFailure(source, error) {
    if (error) this.failures.set(source, error);
    else this.failures.delete(source);
    const byMessage = new Map([...this.failures.values()].map((failure) => [failure.message, failure]));
    setChildren(this.errors, [...byMessage.values()].map(errorNotice));
    this.node.classList.toggle("incomplete", this.failures.size > 0);
  }

  /** Return the result of `work`. An error that may pass is shown until a retry succeeds; others are thrown. */
  async load(work) {
    try {
      for (;;) {
        try {
          return await work();
        } catch (error) {
          if (!error.isTransient || this.isClosed) throw error;
          this.setFailure(work, error);
        }
        await pause(RETRY_MS);
      }
    } finally {
      this.setFailure(work, null);
    }
  }

  /** Run `work`, and show its error until it runs again. */
  async run(work) {
    try {
      await work();
      this.setFailure(work, null);
    } catch (error) {
      this.setFailure(work, error);
    }
  }

  close() {
    this.isClosed = true;
    this.live.stop();
    for (const cleanup of this.cleanups) cleanup();
  }
}
