// REST requests and live updates: one stream per page, closed while the page is hidden.

export async function get(path) {
  const answer = await fetch(path, { headers: { Accept: "application/json" } });
  const body = await answer.json();
  if (body.error && !answer.ok) throw Object.assign(new Error(body.error.message), { name: body.error.name });
  return body;
}

/** All pages of a list: `key` names it in the responses. */
export async function getAll(path, key, most = 100_000) {
  const found = [];
  for (let after = ""; found.length < most;) {
    const page = await get(after ? `${path}${path.includes("?") ? "&" : "?"}after=${encodeURIComponent(after)}` : path);
    found.push(...page[key]);
    after = page.next_page;
    if (!after) break;
  }
  return found;
}

/** Follows `[[path, heard], ...]`; `told` hears whether it is connected. `change` takes other paths, `stop` ends it. */
export class Live {
  constructor(told) {
    this.told = told;
    this.source = null;
    this.again = 0;
    this.parts = [];
    this.every = 1;
    this.visible = () => (document.hidden ? this.close() : this.open());
    document.addEventListener("visibilitychange", this.visible);
  }

  change(parts, every = 1) {
    this.parts = parts;
    this.every = every;
    this.open();
  }

  open() {
    clearTimeout(this.again);
    if (!this.parts.length || document.hidden) return;
    const before = this.source;
    const query = new URLSearchParams(this.parts.map(([path]) => ["path", path]));
    const source = new EventSource(`/v1/live?${query}&every=${this.every}`);
    this.source = source;
    this.parts.forEach(([, heard], at) => {
      source.addEventListener(String(at), (event) => {
        if (this.source === source) heard(JSON.parse(event.data));
      });
    });
    source.onopen = () => { before?.close(); this.told(true); };
    source.onerror = () => {
      before?.close();
      if (this.source !== source) return;
      this.told(false);
      if (source.readyState === EventSource.CLOSED) this.again = setTimeout(() => this.open(), 1000);
    };
  }

  close() {
    clearTimeout(this.again);
    this.source?.close();
    this.source = null;
  }

  stop() {
    document.removeEventListener("visibilitychange", this.visible);
    this.parts = [];
    this.close();
  }
}
