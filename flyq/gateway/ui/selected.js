// The details of a table's selected row, which the URL names.
import { h, setChildren } from "./dom.js";

/** `details(key)` draws a row's details. The row's button calls `select`. */
export class SelectedRow {
  constructor(page, kind, details) {
    Object.assign(this, { page, details, opener: null, isEntered: false });
    this.content = h("div");
    const close = h("button", { type: "button", class: "button", on: { click: () => this.close() } }, "Close");
    this.node = h("section", { class: `selected ${kind}`, "aria-label": "Details", hidden: true }, this.content, close);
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
