// REST requests and live updates: one stream per page, closed while the page is hidden.

/** The broker accepts 8 paths in one stream, and one is the heartbeat. */
const MAX_STREAMED_PATHS = 7;
/** The broker and common proxies limit a request line to 8 KiB. */
const MAX_QUERY_LENGTH = 7000;
/** Polling costs the broker more than a stream, whose responses are shared. */
const MIN_FALLBACK_SECONDS = 2;
/** A stream that stays silent for this long after the request is probably buffered by a proxy. */
const FIRST_EVENT_MS = 3000;
const MAX_RETRY_MS = 15_000;
const REQUEST_MS = 30_000;
/** A change may wait for a group's members. */
const CHANGE_MS = 120_000;
/** An update that is this much overdue makes a page's data old. */
export const PATIENCE_MS = 8000;
/** This path never waits for another broker, so its events show that the stream works. */
const HEARTBEAT = { path: "/v1/session", handler: () => {}, isPolled: false };

const queryOf = (parts) => String(new URLSearchParams(parts.map(({ path }) => ["path", path])));

export const pause = (ms) =>
  new Promise((resolve) => {
    setTimeout(resolve, ms);
  });

/** Fetch JSON, or with `read` another form. A thrown error has `isTransient` if a retry may succeed. */
export const get = (path, signal = null, read = (response) => response.json()) =>
  request(path, read, "The broker did not respond.", {
    headers: { Accept: "application/json" },
    signal: AbortSignal.any([signal, AbortSignal.timeout(REQUEST_MS)].filter(Boolean)),
  });

/** Send an object, or JSON text as it is, and return the response. Errors are those of `get`. */
export const post = (path, body) =>
  request(path, (response) => response.json(), "The broker did not respond, so it may or may not have done this.", {
    method: "POST",
    headers: { Accept: "application/json", "Content-Type": "application/json" },
    body: typeof body === "string" ? body : JSON.stringify(body),
    // With the page's policy, no-referrer, a browser may send `Origin: null`, which the broker refuses.
    referrerPolicy: "same-origin",
    signal: AbortSignal.timeout(CHANGE_MS),
  });

async function request(path, read, ifUnanswered, options) {
  let response;
  try {
    response = await fetch(path, options);
    if (response.ok) return await read(response);
  } catch {
    throw Object.assign(new Error(ifUnanswered), { isTransient: true });
  }
  // A proxy's error page is not JSON, and the registry's errors have only a message and a number.
  const { error, message } = await response.json().catch(() => ({}));
  const { status } = response;
  throw Object.assign(new Error(error?.message ?? message ?? `The request failed with HTTP status ${status}.`), {
    name: error?.name ?? (message && status === 403 ? "NotAuthorized" : "Error"),
    status,
    details: error?.details ?? {},
    isFromBroker: Boolean(error?.name),
    isTransient: error?.retriable ?? status >= 500,
  });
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

/** Until `signal` aborts, request a path repeatedly, and pass each response or error on as a stream would. */
async function poll(path, handler, seconds, signal) {
  while (!signal.aborted) {
    const response = await get(path, signal).catch(({ name, message, isFromBroker }) => ({
      error: { name, message },
      isUnreachable: !isFromBroker,
    }));
    if (signal.aborted) return;
    handler(response);
    await pause(seconds * 1000);
  }
}

/**
 * A server-sent event stream. `change` replaces its subscriptions, given as `[[path, handler], ...]`. Those that do not
 * fit are polled, because a browser allows only six connections to a broker, and further streams would occupy them.
 * While the stream does not deliver, all are polled. `onConnectionChange` receives "Live", "Polling" or "Reconnecting".
 */
export class Live {
  constructor(onConnectionChange) {
    this.onConnectionChange = onConnectionChange;
    this.source = null;
    this.polling = null;
    this.fallback = null;
    this.reconnectTimer = 0;
    this.silenceTimer = 0;
    this.hangTimer = 0;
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
    this.close();
    if (!this.subscriptions.length || document.hidden) return;
    this.polling = new AbortController();
    const parts = this.subscriptions.map(([path, handler]) => ({ path, handler, isPolled: false }));
    const streamed = [];
    for (const part of parts) {
      const fits = streamed.length < MAX_STREAMED_PATHS && queryOf([...streamed, part]).length <= MAX_QUERY_LENGTH;
      if (fits) streamed.push(part);
      else this.alwaysPoll(part);
    }
    streamed.push({ ...HEARTBEAT });
    this.silenceTimer = setTimeout(() => this.startFallback(streamed), FIRST_EVENT_MS);
    this.expectResponse();
    this.connect(streamed, 1000);
  }

  /** A frozen broker or a broken network closes no connection, so start again if nothing arrives in time. */
  expectResponse() {
    clearTimeout(this.hangTimer);
    this.hangTimer = setTimeout(() => {
      this.onConnectionChange("Reconnecting");
      this.open();
    }, this.interval * 1000 + PATIENCE_MS);
  }

  alwaysPoll(part) {
    part.isPolled = true;
    poll(part.path, part.handler, this.interval, this.polling.signal);
  }

  connect(parts, retryMs) {
    const source = new EventSource(`/v1/live?${queryOf(parts)}&every=${this.interval}&confirm=1`);
    this.source = source;
    let isLive = false;
    parts.forEach((part, index) =>
      source.addEventListener(String(index), (event) => {
        if (!isLive) {
          isLive = true;
          retryMs = 1000;
          this.stopFallback();
          this.onConnectionChange("Live");
        }
        this.expectResponse();
        if (part.isPolled) return;
        if (event.data !== "null") part.text = event.data; // null confirms the previous response
        const response = JSON.parse(part.text);
        if (response.error?.details?.poll) this.alwaysPoll(part);
        else part.handler(response);
      })
    );
    source.onerror = () => {
      isLive = false;
      if (!this.fallback) this.onConnectionChange("Reconnecting");
      this.startFallback(parts);
      // The browser reconnects by itself, except after a refusal.
      if (source.readyState === EventSource.CLOSED) {
        this.reconnectTimer = setTimeout(() => this.connect(parts, Math.min(2 * retryMs, MAX_RETRY_MS)), retryMs);
      }
    };
  }

  startFallback(parts) {
    if (this.fallback) return;
    this.fallback = new AbortController();
    let reported = "";
    for (const { path, handler } of parts.filter((part) => !part.isPolled)) {
      poll(
        path,
        (response) => {
          const state = response.isUnreachable ? "Reconnecting" : "Polling";
          if (state !== reported) this.onConnectionChange(state);
          reported = state;
          if (response.isUnreachable) return;
          this.expectResponse();
          handler(response);
        },
        Math.max(this.interval, MIN_FALLBACK_SECONDS),
        this.fallback.signal,
      );
    }
  }

  stopFallback() {
    clearTimeout(this.silenceTimer);
    this.fallback?.abort();
    this.fallback = null;
  }

  close() {
    clearTimeout(this.reconnectTimer);
    clearTimeout(this.hangTimer);
    this.stopFallback();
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
