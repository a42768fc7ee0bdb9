// A consumer group's offsets, lag and members.
import { h, pageUrl, setChildren } from "../dom.js";
import { count, duration, formatTime, plural } from "../format.js";
import { isAboutGroup, Notices, Reasons } from "../health.js";
import { JobList } from "../jobs.js";
import { groupState, JOB_COLUMNS, lagSeconds, RETENTION_COLUMN, stateOf } from "../lag.js";
import { message } from "../markdown.js";
import { HEALTH } from "../page.js";
import { MILLISECONDS, Plot } from "../plot.js";
import { hidden } from "../session.js";
import { Table } from "../table.js";

// The IDs of classic Kafka members begin with the client ID and end with a UUID.
const memberLabel = (member) =>
  member.instance ?? `${member.client_id || "member"} ${member.member.slice(-36).slice(0, 6)}`;

const PARTITION_COLUMN = {
  title: "Partition",
  wraps: true,
  of: (row) => [row.topic, row.partition, row.offset ?? 0],
  draw: (
    [topic, partition, offset],
  ) => (topic === null ? hidden.has("topic") ? "hidden or deleted topic" : "deleted topic" : h(
    "a",
    { href: pageUrl(["messages", topic], { partition, from: offset }), title: "Messages from this offset" },
    `${topic}-${partition}`,
  )),
  by: (row) => `${row.topic} ${String(row.partition).padStart(6, "0")}`,
};

export default function group(page) {
  const path = `/v1/groups/${location.hash.split("?")[0].split("/")[2]}`;
  page.head(page.path[1], { back: ["#/groups", "Groups"] });
  const lag = new Plot({ title: "Lag in records", format: count });
  // Brokers keep a history only of the lag in records.
  const timeLag = new Plot({ title: "Time lag since you opened this page", format: duration, units: MILLISECONDS });
  const owners = new Map();
  const offsets = new Table({
    label: "Committed offsets",
    key: (row) => `${row.topic_id}:${row.partition}`,
    empty: "No committed offsets.",
    columns: [
      PARTITION_COLUMN,
      { title: "Committed", numeric: true, of: (row) => (row.offset === undefined ? "nothing" : count(row.offset)) },
      {
        title: "Lag",
        numeric: true,
        of: (row) => (row.lag === null ? "unknown" : count(row.lag)),
        by: (row) => row.lag ?? -1,
      },
      {
        title: "Time lag",
        numeric: true,
        of: (row) => (row.lag === 0 ? "–" : row.lag_seconds === null ? "unknown" : duration(row.lag_seconds * 1000)),
        by: (row) => row.lag_seconds ?? -1,
      },
      RETENTION_COLUMN,
      {
        title: "Last commit",
        hideIfNarrow: true,
        of: (row) => (row.offset === undefined ? "never" : formatTime(row.time_ms)),
      },
      {
        title: "Member",
        wraps: true,
        hideIfNarrow: true,
        of: (row) => owners.get(`${row.topic_id}:${row.partition}`) ?? "unassigned",
      },
    ],
  });
  const jobs = new Table({
    label: "Jobs",
    key: (row) => `${row.topic_id}:${row.partition}`,
    empty: "No job has been fetched.",
    columns: [PARTITION_COLUMN, ...JOB_COLUMNS],
  });
  const partitions = h("div", {}, offsets.node);
  const members = new Table({
    label: "Members",
    key: (row) => row.member,
    empty: "No active members.",
    columns: [
      { title: "Member", wraps: true, of: memberLabel, by: memberLabel },
      { title: "Address", hideIfNarrow: true, of: (row) => row.host },
      { title: "Topics", wraps: true, of: (row) => row.topics.join(", ") },
      {
        title: "Partitions",
        numeric: true,
        of: (row) => (row.queue ? "all" : count(row.assigned.length)),
        by: (row) => row.assigned.length,
      },
      { title: "", of: (row) => (row.away ? "away" : "") },
    ],
  });
  const departures = new Table({
    label: "Recent departures",
    key: (row) => `${row.member} ${row.at_ms} ${row.reason}`,
    empty: "The coordinator has seen no recent departure.",
    columns: [
      { title: "Client", of: (row) => row.client_id || "(no client ID)" },
      { title: "Address", of: (row) => row.host },
      { title: "Time", of: (row) => formatTime(row.at_ms) },
      { title: "Reason", of: (row) => (row.client_reason ? `${row.reason}: ${row.client_reason}` : row.reason) },
    ],
  });
  departures.node.classList.add("departures");
  const unknownDepartures = h("p", { class: "notice", hidden: true });
  const [reasons, notices] = [new Reasons({ isExpanded: true }), new Notices({ isExpanded: true })];
  let [subject, health] = [null, null];
  const handlers = {
    [path]: show,
    [`${path}/departures`]: showDepartures,
    [HEALTH]: (response) => {
      health = response;
      showProblems();
    },
  };
  const jobLists = [
    new JobList("running", "Running jobs", memberLabel),
    new JobList("retrying", "Retrying jobs", memberLabel),
    new JobList("scheduled", "Scheduled jobs", memberLabel),
  ];
  const summary = h("span");
  page.sub.append(...jobLists.map((list) => list.summary), summary);
  page.cleanups.push(() => {
    for (const table of [offsets, jobs, members, departures, ...jobLists.map((list) => list.table)]) table.close();
  });
  const points = [];
  const timeLagPoints = [];
  page.node.append(
    reasons.node,
    notices.node,
    h("div", { class: "plots" }, lag.node, timeLag.node),
    ...jobLists.map((list) => list.node),
    h("h2", {}, "Partitions"),
    partitions,
    h("h2", {}, "Members"),
    members.node,
    h("h2", {}, "Recent departures"),
    departures.node,
    unknownDepartures,
  );
  let followsJobs = false;
  function show(response) {
    if (response.queue && !followsJobs) {
      followsJobs = true;
      page.follow({
        ...handlers,
        ...Object.fromEntries(jobLists.map((list) => [`${path}/jobs?${list.query}`, (found) => list.set(found)])),
      }, 2);
    }
    setChildren(page.title, response.group);
    subject = response.group;
    showProblems();
    setChildren(
      summary,
      stateOf(response) === response.state && [groupState(response.state, response.members.length), " · "],
      `${plural(response.members.length, response.queue ? "worker" : "member")} · ${
        response.coordinator === null ? "no coordinator" : `coordinated by broker ${response.coordinator}`
      }`,
    );
    owners.clear();
    for (const member of response.members) {
      for (const assignment of member.assigned) {
        owners.set(`${assignment.topic_id}:${assignment.partition}`, memberLabel(member));
      }
    }
    const now = Date.now();
    if (!points.length) {
      points.push(
        ...response.trend.map((value, at) => ({ at: now - (response.trend.length - at) * response.trend_ms, value })),
      );
    }
    points.push({ at: now, value: response.lag });
    timeLagPoints.push({ at: now, value: lagSeconds(response) === null ? null : lagSeconds(response) * 1000 });
    for (const list of [points, timeLagPoints]) if (list.length > 1000) list.shift();
    drawPlots();
    const table = response.queue ? jobs : offsets;
    if (partitions.firstChild !== table.node) partitions.replaceChildren(table.node);
    table.set([...response.offsets, ...(response.uncommitted ?? [])]);
    members.set(response.members.map((member) => ({ ...member, queue: response.queue })));
  }
  function drawPlots() {
    lag.set(points, page.isStale);
    timeLag.set(timeLagPoints, page.isStale);
  }
  function showProblems() {
    const own = (found = []) => found.filter((reason) => isAboutGroup(reason) && reason.subject.name === subject);
    reasons.set({ reasons: own(health?.reasons) });
    notices.set(own(health?.notices));
  }
  function showDepartures(response) {
    departures.set(response.departures ?? []);
    departures.node.hidden = !response.departures;
    unknownDepartures.hidden = Boolean(response.departures);
    setChildren(unknownDepartures, response.reason && ["Unknown: ", message(response.reason)]);
  }
  page.onStatusChange = drawPlots;
  page.follow(handlers, 2);
}
