// A consumer group's offsets, lag and members.
import { h, pageUrl, setChildren } from "../dom.js";
import { count, duration, formatTime, plural } from "../format.js";
import { GroupActions } from "../group_actions.js";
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

function summaryOf(group) {
  const { members, pauses = [] } = group;
  const pause = ["pausing", "paused"].find((name) => pauses.some((each) => each.state === name));
  const name = stateOf({ ...group, pause });
  // The state of jobs has its own badges, and that of an empty group says that it has no members.
  const hasBadge = name === pause || name === group.state;
  return [
    hasBadge && [groupState(name, members.length), " · "],
    (name !== "empty" || members.length > 0) && `${plural(members.length, group.queue ? "worker" : "member")} · `,
    group.coordinator === null ? "no coordinator" : `coordinated by broker ${group.coordinator}`,
  ];
}

function pauseNotice(pause, members) {
  const waiting = members.filter(({ member }) => pause.waiting_for.includes(member)).map(memberLabel);
  if (pause.running_jobs) waiting.push(plural(pause.running_jobs, "running job"));
  const end = pause.until_ms ? `until ${formatTime(pause.until_ms)}` : "until someone resumes it";
  return h(
    "p",
    { class: "notice access" },
    groupState(pause.state),
    ` · ${pause.user.replace(/^User:/, "")} paused ${pause.scope} at ${formatTime(pause.since_ms)}, `,
    pause.for_reset ? "to reset offsets." : `${end}.`,
    waiting.length > 0 && ` Waiting for ${waiting.join(", ")}.`,
    pause.reason && [h("br"), `Reason: ${pause.reason}`],
  );
}

export default function group(page) {
  const path = `/v1/groups/${location.hash.split("?")[0].split("/")[2]}`;
  const actions = new GroupActions(page, path, () => {
    for (const table of [offsets, jobs, ...jobLists.map((list) => list.table)]) table.set(table.unsortedRows ?? []);
  });
  page.head(page.path[1], { back: ["#/groups", "Groups"], actions: actions.node });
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
      actions.skipColumn,
    ],
  });
  const jobs = new Table({
    label: "Jobs",
    key: (row) => `${row.topic_id}:${row.partition}`,
    empty: "No job has been fetched.",
    columns: [PARTITION_COLUMN, ...JOB_COLUMNS, actions.skipColumn],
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
    new JobList("running", "Running jobs", memberLabel, actions),
    new JobList("retrying", "Retrying jobs", memberLabel, actions),
    new JobList("scheduled", "Scheduled jobs", memberLabel, actions),
  ];
  const summary = h("span");
  page.sub.append(...jobLists.map((list) => list.summary), summary);
  page.cleanups.push(() => {
    for (const table of [offsets, jobs, members, departures, ...jobLists.map((list) => list.table)]) table.close();
  });
  const points = [];
  const timeLagPoints = [];
  const pauses = h("div", { class: "pauses", role: "status" });
  page.node.append(
    pauses,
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
    setChildren(summary, summaryOf(response));
    setChildren(pauses, (response.pauses ?? []).map((pause) => pauseNotice(pause, response.members)));
    actions.set(response);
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
