// Show who is logged in, and log out.
import { h, setChildren } from "./dom.js";
import { get } from "./live.js";

const CREDENTIALS = { password: "a password", token: "a token", certificate: "a certificate", oauth: "single sign-on" };
const REFUSALS = ["NotAuthorized", "AuthenticationFailed"];

export const sessionLine = h("div", { class: "line session", hidden: true });
let shownUser = null;
let isLoggingOut = false;

async function logOut({ currentTarget: button }) {
  isLoggingOut = true;
  // With the page's policy, no-referrer, a browser may send `Origin: null`, which the broker refuses.
  const response = await fetch("/logout", { method: "POST", referrerPolicy: "same-origin" }).catch(() => null);
  if (response?.ok) { location.replace("/login"); return; }
  isLoggingOut = false;
  setChildren(button, "Still logged in; try again");
}

/** Show the current user. If the session has ended, reload, so that the broker can ask for a login. */
export async function showSession() {
  const session = await get("/v1/session").catch((error) => (REFUSALS.includes(error.name) ? { user: null } : null));
  if (!session || isLoggingOut) return;
  if (shownUser && !session.user) { location.reload(); return; }
  shownUser = session.user;
  sessionLine.hidden = !session.user;
  // A browser or proxy sends a certificate or header again by itself, so only a cookie can be logged out.
  setChildren(
    sessionLine,
    h("span", { class: "user", title: `${session.user}, logged in with ${CREDENTIALS[session.credential]}` }, h("span", { class: "unseen" }, "Logged in as "), session.user),
    session.can_log_out && h("button", { type: "button", class: "plain", on: { click: logOut } }, "Log out"),
  );
}
