// REST requests and live updates: one stream per page, closed while the page is hidden.

/** The most paths that the broker accepts in one stream. */
const MAX_STREAMED_PATHS = 8;

export async function get(path, signal = null) {
  const response = await fetch(path, { headers: { Accept: "application/json" }, signal });
  if (response.ok) return response.json();
  // A proxy's error page is not JSON.
  const { error } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(error?.message ?? `The request failed with HTTP status ${response.status}.`), { name: error?.name ?? "Error" });
}

/** Fetch all pages of a list. `key` is the response field that holds the items. */
export async function getAll(path, key, maxItems = 100_000) {
  const found = [];
  for (let after = ""; found.length < maxItems;) {
    const page = await get(after ? `${path}${path.includes("?") ? "&" : "?"}after=${encodeURIComponent(after)}` : path);
    found.push(...page[key]);
    after = page.next_page;
    if (!after) break;
  }
  return found;
}

/** Until `signal` aborts, request a path repeatedly, and pass each changed response or error on as a stream would. */
async function poll(path, handler, seconds, signal) {
  for (let last = ""; !signal.aborted;) {
    const response = await get(path, signal).catch(({ name, message }) => ({ error: { name, message } }));
    if (signal.aborted) return;
    const text = JSON.stringify(response);
    if (text !== last) handler(response);
    last = text;
    await new Promise((resolve) => { setTimeout(resolve, seconds * 1000); });
  }
}

/**
 * A server-sent event stream. `change` replaces its subscriptions, given as `[[path, handler], ...]`. Those that do not
 * fit are polled, because a browser allows only six connections to a broker, and further streams would occupy them.
 */
export class Live {
  constructor(onConnectionChange) {
    this.onConnectionChange = onConnectionChange;
    this.source = null;
    this.polling = null;
    this.reconnectTimer = 0;
    this.subscriptions = [];
    this.interval = 1;
    this.onVisibilityChange = () => (document.hidden ? this.close() : this.open());
    document.addEventListener("visibilitychange", this.onVisibilityChange);
  }

  change(subscriptions, interval = 1) {
    this.subscriptions = subscriptions;
    this.interval = interval;
    this.open();
  }

  open() {
    clearTimeout(this.reconnectTimer);
    this.polling?.abort();
    if (!this.subscriptions.length || document.hidden) return;
    this.polling = new AbortController();
    for (const [path, handler] of this.subscriptions.slice(MAX_STREAMED_PATHS)) poll(path, handler, this.interval, this.polling.signal);
    const streamed = this.subscriptions.slice(0, MAX_STREAMED_PATHS);
    const previous = this.source;
    const query = new URLSearchParams(streamed.map(([path]) => ["path", path]));
    const source = new EventSource(`/v1/live?${query}&every=${this.interval}`);
    this.source = source;
    streamed.forEach(([, handler], index) => {
      source.addEventListener(String(index), (event) => {
        if (this.source === source) handler(JSON.parse(event.data));
      });
    });
    source.onopen = () => { previous?.close(); this.onConnectionChange(true); };
    source.onerror = () => {
      previous?.close();
      if (this.source !== source) return;
      this.onConnectionChange(false);
      if (source.readyState === EventSource.CLOSED) this.reconnectTimer = setTimeout(() => this.open(), 1000);
    };
  }

  close() {
    clearTimeout(this.reconnectTimer);
    this.polling?.abort();
    this.source?.close();
    this.source = null;
  }

  stop() {
    document.removeEventListener("visibilitychange", this.onVisibilityChange);
    this.subscriptions = [];
    this.close();
  }
}
