// The selection among a topic's waiting letters, and the buttons that act on it.
import { button, h, setChildren } from "./dom.js";
import { count } from "./format.js";
import { mayDiscard, mayReplayTo, openDiscard, openEdit, openReplay } from "./letter_actions.js";

const MAX_CHECKED_SOURCES = 20;

/** `onChange` is called when the user turns out to be allowed to act, and `onSettled` after an action. */
export class LetterSelection {
  constructor(page, topic, { onChange, onSettled }) {
    Object.assign(this, { page, topic, onSettled, isAllowed: false, rows: [], matching: [] });
    this.ids = new Set();
    this.checkedSources = new Set();
    const action = (open, label) => button({ class: "button" }, () => this.open(open), label);
    this.all = button({ class: "button" }, () => this.selectAll(), "");
    this.replay = action(openReplay, "Replay");
    this.edit = action(openEdit, "Edit and replay");
    this.discard = action(openDiscard, "Discard");
    this.replay.hidden = this.edit.hidden = true;
    this.total = h("span", { class: "found", role: "status" });
    const controls = [this.all, this.replay, this.edit, this.discard, this.total];
    this.node = h("div", { class: "tools selection", hidden: true }, controls);
    page.run(async () => {
      this.isAllowed = await page.load(() => mayDiscard(topic));
      this.node.hidden = !this.isAllowed;
      onChange();
    });
  }

  /** `rows` are the listed letters, and `matching` the IDs of all that the page has counted. */
  set(rows, matching) {
    Object.assign(this, { rows, matching });
    const known = new Set(matching);
    for (const id of this.ids) if (!known.has(id)) this.ids.delete(id);
    if (this.isAllowed) { for (const row of rows) this.checkSource(row.source_topic); }
    this.draw();
  }

  checkSource(source) {
    if (!source || this.checkedSources.has(source) || this.checkedSources.size >= MAX_CHECKED_SOURCES) return;
    this.checkedSources.add(source);
    this.page.run(async () => {
      if (await this.page.load(() => mayReplayTo(source))) this.replay.hidden = this.edit.hidden = false;
    });
  }

  /** Create the checkbox of a row. The arrow keys move between them. */
  checkbox(id) {
    const change = ({ target }) => {
      if (target.checked) this.ids.add(id);
      else this.ids.delete(id);
      this.draw();
    };
    const keydown = (event) => {
      const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
      if (!step) return;
      event.preventDefault();
      const boxes = this.checkboxes();
      boxes[boxes.indexOf(event.target) + step]?.focus();
    };
    const label = { "aria-label": `Select ${id}` };
    return h("input", { type: "checkbox", value: id, checked: this.ids.has(id), ...label, on: { change, keydown } });
  }

  checkboxes() {
    return [...this.page.node.querySelectorAll(".select input")];
  }

  /** Letters that arrive later are not selected. */
  selectAll() {
    this.ids = new Set(this.ids.size ? [] : this.matching);
    this.draw();
  }

  draw() {
    const { size } = this.ids;
    setChildren(this.all, size ? "Select none" : `Select all ${count(this.matching.length)}`);
    setChildren(this.total, size > 0 && `${count(size)} selected`);
    this.replay.disabled = this.discard.disabled = size === 0;
    this.edit.disabled = size !== 1;
    for (const box of this.checkboxes()) box.checked = this.ids.has(box.value);
  }

  open(openDialog) {
    const onClose = (hasSent) => hasSent && this.onSettled();
    const listed = this.rows.filter((row) => this.ids.has(`${row.partition}:${row.offset}`));
    const namesGroups = !listed.length || listed.some((row) => row.group);
    const ids = [...this.ids].sort(new Intl.Collator("en", { numeric: true }).compare);
    openDialog(this.page, { topic: this.topic, ids, namesGroups, onClose });
  }
}
