// Show whether the broker responds, and how old the page's data is if it does not.
import { h, setChildren } from "./dom.js";
import { formatTime } from "./format.js";
import { get } from "./live.js";

/** A stream reconnects within this time, for example after its token has expired. */
const GRACE_MS = 1500;

export const connectionState = h("span", { class: "state off" }, "Connecting");
export const staleNotice = h("div", { class: "banner", hidden: true });
let brokers = [];
let lostAt = null;

/** `state` is "Live", "Polling" or "Reconnecting". */
export function showConnection(state) {
  const on = state !== "Reconnecting";
  connectionState.className = `state ${on ? "ok" : "warn"}`;
  setChildren(connectionState, state);
  lostAt = on ? null : lostAt ?? Date.now();
  if (on) {
    get("/v1/brokers").then((response) => {
      ({ brokers } = response);
    }, () => {});
  }
}

function otherDashboards() {
  const others = brokers.filter((broker) => `${broker.host}:${broker.port}` !== location.host && broker.port);
  const link = (broker) =>
    h(
      "a",
      { href: `${location.protocol}//${broker.host}:${broker.port}/ui/${location.hash}` },
      `broker ${broker.broker_id}`,
    );
  return others.length > 0 &&
    [" Open the dashboard on ", others.map((broker, index) => [index > 0 && " or ", link(broker)]), "."];
}

/** If the page's data is old, say since when. If the broker is unreachable, also link to the other brokers. */
export function showAge(page) {
  const isUnreachable = lostAt !== null && Date.now() - lostAt > GRACE_MS;
  page.checkAge(isUnreachable);
  staleNotice.hidden = !page.isStale;
  const lastUpdate = page.isStale && page.updatedAt ? `; the last update was at ${formatTime(page.updatedAt)}` : "";
  setChildren(
    staleNotice,
    page.isStale &&
      h(
        "p",
        { class: "notice bad", role: "alert" },
        isUnreachable && `The broker at ${location.host} is not responding. `,
        `The current state is unknown${lastUpdate}.`,
        isUnreachable && otherDashboards(),
      ),
  );
}
