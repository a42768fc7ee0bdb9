// Table columns for consumer groups and their lag.
import { h } from "./dom.js";
import { count, duration } from "./format.js";
import { sparkline } from "./plot.js";
import { state } from "./status.js";

const STATE_KINDS = { stable: "ok", empty: "off", running: "off", paused: "off" };

export const groupState = (name, members, title) =>
  state(STATE_KINDS[name] ?? "warn", name === "empty" && !members ? "no members" : name, title);

// JSON includes scheduled jobs in the retries and the time lag, but the dashboard shows them apart.
const jobCount = ({ jobs }, name) => jobs && jobs[name] - (name === "retrying" ? jobs.scheduled : 0);
export const lagSeconds = (row) => (row.jobs?.scheduled ? row.unscheduled_lag_seconds : row.lag_seconds);

/** A pause takes precedence, and then the state of a stable queue's jobs, which may be failing or hung. */
export const stateOf = (row) =>
  row.pause || (row.state === "stable" && ["retrying", "running"].find((name) => jobCount(row, name))) || row.state;

const recordLag = (row) => (row.lag === null ? "unknown" : `${row.unknown_partitions ? "≥ " : ""}${count(row.lag)}`);

/** A dash means that nothing is waiting. */
function timeLag(row) {
  if (row.lag !== null && row.lag <= (row.jobs?.scheduled ?? 0)) return "–";
  return row.lag === null || lagSeconds(row) === null ? "unknown" : duration(lagSeconds(row) * 1000);
}

export const GROUP_COLUMNS = [
  {
    title: "Group",
    wraps: true,
    of: (row) => row.group,
    draw: (name, row) => h("a", { href: `#/groups/${row.path.slice("/v1/groups/".length)}`, title: name }, name),
    by: (row) => row.group,
  },
  {
    title: "State",
    kind: "phase",
    of: (row) => [stateOf(row), row.members, row.pause_text],
    draw: ([name, members, title]) => groupState(name, members, title),
    by: stateOf,
  },
  { title: "Members", numeric: true, hideIfNarrow: true, of: (row) => count(row.members), by: (row) => row.members },
  {
    title: "Partitions",
    numeric: true,
    hideIfNarrow: true,
    of: (row) => count(row.partitions),
    by: (row) => row.partitions,
  },
  { title: "Lag", numeric: true, of: recordLag, by: (row) => row.lag ?? -1 },
  {
    title: "Time lag",
    numeric: true,
    of: (row) => [timeLag(row), row.late],
    draw: ([text, late]) => (late ? state("warn", text, "Far behind") : text),
    by: (row) => lagSeconds(row) ?? -1,
  },
];

function retentionState([missed, deleted, percent]) {
  if (missed) {
    return state("bad", `${count(missed)} missed`, "Retention removed records that the group had not committed");
  }
  if (deleted) {
    return state("warn", `up to ${count(deleted)} missed`, "Records after the committed offset have been deleted");
  }
  return percent > 0 ? state("warn", `${percent}% used`, "Retention will remove the oldest unread record") : "–";
}

/** What retention has taken from a consumer group, or is about to take. */
export const RETENTION_COLUMN = {
  title: "Retention",
  kind: "retention",
  draw: retentionState,
  by: (row) => row.missed_records ?? row.deleted_offsets ?? Math.min(1, row.retention_ratio ?? 0),
  of: (row) => [row.missed_records, row.deleted_offsets, Math.min(100, Math.floor((row.retention_ratio ?? 0) * 100))],
};

export const TREND_COLUMN = {
  title: "Lag trend",
  hideIfNarrow: true,
  of: (row) => row.trend,
  draw: (trend) => sparkline(trend),
};

const jobColumn = (title, name, more = {}) => ({
  title,
  numeric: true,
  of: (row) => (row.jobs && row.lag !== null ? count(jobCount(row, name)) : "–"),
  by: (row) => jobCount(row, name) ?? -1,
  ...more,
});

/** The columns of a queue, or of one of its partitions. */
export const JOB_COLUMNS = [
  jobColumn("Waiting", "waiting"),
  jobColumn("Running", "running", { hideIfNarrow: true }),
  jobColumn("Retrying", "retrying"),
  jobColumn("Scheduled", "scheduled", { hideIfNarrow: true }),
  { ...GROUP_COLUMNS.at(-1), title: "Oldest job" },
  {
    title: "Limit",
    hideIfNarrow: true,
    of: (row) => Boolean(row.jobs?.at_limit),
    draw: (reached) => (reached ? state("warn", "reached", "No new jobs are delivered until some finish") : "–"),
  },
];
