// The details of a table's selected row, which the URL names.
import { button, h, setChildren } from "./dom.js";

/** `details(key)` draws a row's details. Each row has a `button`. */
export class SelectedRow {
  constructor(page, kind, details) {
    Object.assign(this, { page, details, opener: null, isEntered: false });
    this.content = h("div");
    const close = button({ class: "button" }, () => this.close(), "Close");
    this.node = h("section", { class: `selected ${kind}`, "aria-label": "Details", hidden: true }, this.content, close);
  }

  /** Create the button that selects the row with this key. */
  button(key, label) {
    return button({ class: "plain", title: "Show details" }, (event) => this.select(key, event.currentTarget), label);
  }

  select(key, opener) {
    Object.assign(this, { opener, isEntered: false });
    this.page.remember({ selected: key });
    this.draw();
  }

  close() {
    this.page.remember({ selected: null });
    this.draw();
    this.page.leavePanel(this.opener?.isConnected ? this.opener : null);
  }

  draw() {
    const key = this.page.query.get("selected");
    this.node.hidden = !key;
    setChildren(this.content, key && this.details(key));
    if (key && !this.isEntered) this.page.enterPanel(this.node, () => this.close());
    this.isEntered = Boolean(key);
  }
}
