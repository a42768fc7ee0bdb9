// The buttons of a group's page, for the users whose ACLs allow them.
import { isAllowed } from "./action.js";
import { button, h } from "./dom.js";
import { cancel, pause, resume, rewind, skip } from "./group_dialogs.js";

/** `onPermissions` is called when the user's permissions become known, to draw the tables' buttons. */
export class GroupActions {
  constructor(page, path, onPermissions) {
    Object.assign(this, { page, path, onPermissions, group: null, mayAlter: false });
    /** For each topic that has been checked, whether the user may move this group in it. */
    this.topics = new Map();
    const opens = (dialog) => () => dialog(this);
    this.buttons = {
      pause: button({ class: "button", hidden: true }, opens(pause), "Pause"),
      resume: button({ class: "button", hidden: true }, opens(resume), "Resume"),
      rewind: button({ class: "button", hidden: true }, opens(rewind), "Rewind"),
      cancel: button({ class: "button", hidden: true }, opens(cancel), "Cancel a job"),
    };
    this.node = h("div", { class: "buttons" }, Object.values(this.buttons));
    const hasNext = (row) => row.offset !== undefined && row.lag !== 0;
    this.skipColumn = this.column("Skip this record", hasNext, (row) => this.skip(row));
    this.cancelColumn = this.column("Cancel", () => true, (job) => cancel(this, job));
  }

  /** A button stays the same element while its row changes, so that it keeps the focus. */
  column(label, applies, open) {
    const isOffered = (row) => Boolean(this.topics.get(row.topic)) && applies(row);
    return {
      title: "Action",
      numeric: true,
      hideIfNarrow: true,
      shownIf: (rows) => rows.some((row) => this.topics.get(row.topic)),
      of: isOffered,
      draw: (offered, row) => offered && button({ class: "plain" }, () => open(row), label),
    };
  }

  /** A reset would run a queue's finished jobs again, so its oldest job is cancelled instead. */
  skip({ topic, partition }) {
    const row = this.partitions.find((each) => each.topic === topic && each.partition === partition);
    if (row) (this.group.queue ? cancel : skip)(this, row);
  }

  /** The partitions that the user may act on. */
  get partitions() {
    const { offsets, uncommitted = [] } = this.group;
    return [...offsets, ...uncommitted].filter((row) => this.topics.get(row.topic));
  }

  /** Take a new description of the group. */
  set(group) {
    const isFirst = !this.group;
    this.group = group;
    const names = new Set([...group.offsets, ...(group.uncommitted ?? [])].map((row) => row.topic).filter(Boolean));
    const unchecked = [...names].filter((name) => !this.topics.has(name));
    for (const name of unchecked) this.topics.set(name, false);
    if (isFirst || unchecked.length) this.page.run(() => this.check(unchecked));
    this.draw();
  }

  async check(topics) {
    const allows = (...need) => this.page.load(() => isAllowed([need]));
    this.mayAlter = await allows("alter", "group", this.path.split("/").at(-1));
    for (const name of this.mayAlter ? topics : []) this.topics.set(name, await allows("read", "topic", name));
    this.draw();
    if (this.mayAlter) this.onPermissions();
  }

  draw() {
    const { pauses = [], queue } = this.group;
    this.buttons.pause.hidden = !this.mayAlter;
    this.buttons.resume.hidden = !this.mayAlter || pauses.every((each) => each.for_reset);
    this.buttons.rewind.hidden = !this.partitions.length;
    this.buttons.cancel.hidden = !this.partitions.length || !queue;
  }
}
