// Show who is logged in and what is hidden from them, and log out.
import { h, setChildren } from "./dom.js";
import { get, pause } from "./live.js";

const CREDENTIALS = { password: "a password", token: "a token", certificate: "a certificate", oauth: "single sign-on" };
const REFUSALS = ["NotAuthorized", "AuthenticationFailed"];
const KINDS = { topic: "topics", group: "groups", transactional_id: "transactions", subject: "subjects" };
/** An open stream outlives a logout in another tab, so only a new request can notice it. */
const CHECK_MS = 3000;

export const sessionLine = h("div", { class: "line session", hidden: true });
/** The kinds of resources of which the user may not see all: cluster, topic, group, transactional_id and subject. */
export const hidden = new Set();
let shownAccess = null;
let isLeaving = false;

async function logOut({ currentTarget: button }) {
  isLeaving = true;
  // With the page's policy, no-referrer, a browser may send `Origin: null`, which the broker refuses.
  const response = await fetch("/logout", { method: "POST", referrerPolicy: "same-origin" }).catch(() => null);
  if (response?.ok) {
    location.replace("/login");
    return;
  }
  isLeaving = false;
  setChildren(button, "Still logged in; try again");
}

/** Show the current user. If the session has ended or changed, reload, so that the broker can ask for a login. */
export async function showSession() {
  // A proxy for single sign-on refuses with its own response.
  const isRefusal = (error) => REFUSALS.includes(error.name) || error.status === 401;
  const session = await get("/v1/session").catch((error) => (isRefusal(error) ? { user: null } : null));
  if (!session || isLeaving) return;
  const access = JSON.stringify([session.user, session.hidden]);
  shownAccess ??= access;
  if (access !== shownAccess) {
    location.reload();
    return;
  }
  for (const kind of session.hidden ?? []) hidden.add(kind);
  // A subject has the ACLs of its topic or of the cluster.
  if (hidden.has("topic") || hidden.has("cluster")) hidden.add("subject");
  sessionLine.hidden = !session.user;
  // A browser or proxy sends a certificate or header again by itself, so only a cookie can be logged out.
  setChildren(
    sessionLine,
    h(
      "span",
      { class: "user", title: `${session.user}, logged in with ${CREDENTIALS[session.credential]}` },
      h("span", { class: "unseen" }, "Logged in as "),
      session.user,
    ),
    session.can_log_out && h("button", { type: "button", class: "plain", on: { click: logOut } }, "Log out"),
  );
}

/** Wait until the session is known, and keep checking it while the page is visible. */
export async function watchSession() {
  await showSession();
  while (shownAccess === null) {
    await pause(CHECK_MS);
    await showSession();
  }
  const check = () => (document.hidden ? null : showSession());
  document.addEventListener("visibilitychange", check);
  (async () => {
    for (;;) {
      await pause(CHECK_MS);
      await check();
    }
  })();
}

/** Return one note on those of `kinds` that are hidden, or false if none is. */
export function hiddenNote(kinds) {
  const concerned = kinds.filter((kind) => hidden.has(kind));
  const names = concerned.map((kind) => KINDS[kind]).filter(Boolean);
  return concerned.length > 0 &&
    h(
      "p",
      { class: "notice access" },
      names.length > 0 && `You see only the ${new Intl.ListFormat("en-GB").format(names)} that you may describe. `,
      concerned.includes("cluster") &&
        "Brokers, traffic, clients, the list of dead letters and activity are hidden, " +
          "because you may not describe the cluster.",
    );
}
