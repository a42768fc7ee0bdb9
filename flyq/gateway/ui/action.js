// The dialog in which a user previews and confirms a change, and the permissions that decide whether it is offered.
import { button, h, quiet, setChildren } from "./dom.js";
import { get } from "./live.js";
import { message } from "./markdown.js";
import { command } from "./record.js";

const MAX_REASON_LENGTH = 200;
/** A field that is being typed in is previewed after this long without a keystroke. */
const TYPING_MS = 250;

/**
 * Return whether the user's ACLs allow all of `needs`, each `[operation, kind, name]`, as in `["read", "topic", "a"]`.
 * A name is percent-encoded. The broker checks again when it gets the request.
 */
export async function isAllowed(needs) {
  const paths = needs.map(([, kind, name]) => `/v1/permissions/${kind}/${name}`);
  const answers = new Map([...new Set(paths)].map((path) => [path, get(path)]));
  const found = await Promise.all(paths.map((path) => answers.get(path)));
  return needs.every(([operation], index) => found[index].operations.includes(operation));
}

/** Create a labelled field for `openAction`. */
export const field = (label, control) => h("label", {}, label, control);

const failure = (error) => h("p", { class: "notice bad", role: "alert" }, message(error.message ?? String(error)));

/**
 * Open a modal dialog for one change, and return it. Its `refresh()` repeats the preview.
 *
 * - `title` heads the dialog, and `verb` labels the button that makes the change.
 * - `fields` are the action's own inputs. Each edit repeats the preview, and nothing can be sent until that has ended.
 * - `preview()` may be async, and may throw. It returns `{effect, command, send}`:
 *   - `effect` is the text or elements that say what will change.
 *   - `command(reason)` returns the equivalent shell command.
 *   - `send(reason)` makes exactly that change, usually with `post` of live.js, and returns the text or elements that
 *     report the result. If it throws, the error is shown and the user can try again. Omit it if nothing can be done.
 * - `onClose(hasSent)` is called after the focus has returned to the control that opened the dialog.
 */
export const openAction = (page, options) => new ActionDialog(page, options);

class ActionDialog {
  constructor(page, { title, verb, fields = [], preview, onClose = () => {} }) {
    Object.assign(this, { preview, plan: null, previews: 0, timer: 0, isSending: false, hasSent: false });
    this.reason = h("input", { name: "reason", required: true, maxLength: MAX_REASON_LENGTH, autocomplete: "off" });
    this.reason.addEventListener("input", () => this.draw());
    this.inputs = h("div", { class: "form", on: { input: () => this.refresh(TYPING_MS) } }, fields);
    this.effect = h("div", { class: "effect", "aria-live": "polite" });
    this.command = h("div");
    this.error = h("div");
    this.result = h("div", { class: "result", role: "status" });
    this.confirm = h("button", { type: "submit", class: "button main" }, verb);
    this.dismiss = button({ class: "button" }, () => this.node.close(), "Close");
    this.body = h(
      "fieldset",
      {},
      this.inputs,
      this.effect,
      h("div", { class: "form" }, field("Reason, for the audit log", this.reason)),
      this.command,
    );
    const buttons = h("div", { class: "buttons" }, this.confirm, this.dismiss);
    const form = h(
      "form",
      { on: { submit: (event) => this.submit(event) } },
      this.body,
      this.error,
      this.result,
      buttons,
    );
    this.node = h(
      "dialog",
      { class: "action", "aria-labelledby": "action-title" },
      h("h2", { id: "action-title" }, title),
      form,
    );
    this.open(page, onClose);
    this.refresh();
  }

  open(page, onClose) {
    const opener = document.activeElement;
    // The page's shortcuts must not act behind the dialog.
    this.node.addEventListener("keydown", (event) => event.stopPropagation());
    this.node.addEventListener("cancel", (event) => this.isSending && event.preventDefault());
    this.node.addEventListener("close", () => {
      clearTimeout(this.timer);
      this.node.remove();
      if (page.isClosed) return;
      // The change may have removed the control, as when Pause becomes Resume.
      opener.focus({ preventScroll: true });
      if (document.activeElement !== opener || opener === document.body) page.node.closest("main").focus();
      onClose(this.hasSent);
    });
    page.cleanups.push(() => this.node.close());
    document.body.append(this.node);
    this.node.showModal();
  }

  /** Discard the preview at once, so that what is sent is always what is shown, and make another. */
  refresh(delayMs = 0) {
    const number = ++this.previews;
    this.plan = null;
    this.effect.setAttribute("aria-busy", "true");
    if (!this.effect.firstChild) setChildren(this.effect, quiet("Loading"));
    this.draw();
    clearTimeout(this.timer);
    this.timer = setTimeout(async () => {
      let plan;
      try {
        plan = await this.preview();
      } catch (error) {
        const retry = error.isTransient && button({ class: "button" }, () => this.refresh(), "Try again");
        plan = { effect: [failure(error), retry] };
      }
      if (number !== this.previews) return;
      this.plan = plan;
      this.effect.removeAttribute("aria-busy");
      setChildren(this.effect, plan.effect);
      this.draw();
    }, delayMs);
  }

  draw() {
    const reason = this.reason.value.trim();
    this.reason.setCustomValidity(reason ? "" : "Say why you are making this change.");
    this.confirm.disabled = !this.plan?.send || this.isSending;
    this.body.disabled = this.dismiss.disabled = this.isSending;
    if (this.plan) setChildren(this.command, this.plan.command && command(this.plan.command(reason || "REASON")));
  }

  async submit(event) {
    event.preventDefault();
    if (this.confirm.disabled) return;
    this.isSending = this.hasSent = true;
    setChildren(this.error);
    setChildren(this.result, quiet("Waiting for the broker"));
    this.draw();
    try {
      setChildren(this.result, await this.plan.send(this.reason.value.trim()));
      this.plan = null;
      this.body.hidden = this.confirm.hidden = true;
    } catch (error) {
      setChildren(this.result);
      setChildren(this.error, failure(error));
    }
    this.isSending = false;
    this.draw();
    (this.body.hidden ? this.dismiss : this.reason).focus();
  }
}
