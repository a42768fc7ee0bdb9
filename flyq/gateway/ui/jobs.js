// A queue's running, retrying and scheduled jobs.
import { readable } from "./bytes.js";
import { h, pageUrl, quiet, setChildren, visibleText } from "./dom.js";
import { count, duration, plural } from "./format.js";
import { errorNotice, state } from "./status.js";
import { Table } from "./table.js";

const LONG_JOB_MS = 300_000;
const ERRORS = { released: "Failed; see the worker's log", expired: "No result: timed out or worker lost" };

const isLong = (job) => job.state === "running" && job.age_ms > LONG_JOB_MS;
const age = (job) => `${job.age_is_exact ? "" : "at least "}${duration(job.age_ms)}`;
const position = (job) => `${job.topic}-${job.partition} at ${count(job.offset)}`;
const label = (job) => job.name || (job.key && readable(job.key));

/**
 * The jobs in one state. `summary` is a badge for the page's heading, and `memberLabel` names a worker. `actions` has
 * the column with the Cancel buttons.
 */
export class JobList {
  constructor(name, title, memberLabel, actions) {
    this.name = name;
    const [running, scheduled] = [name === "running", name === "scheduled"];
    this.query = `state=${name}&scheduled=${Number(scheduled)}&names=1&limit=50`;
    this.table = new Table({
      label: title,
      key: (job) => `${job.topic} ${job.partition} ${job.offset}`,
      empty: `No job is ${name}.`,
      columns: [
        {
          title: "Job",
          wraps: true,
          of: (job) => label(job) || position(job),
          draw: (text, job) =>
            h("a", {
              href: pageUrl(["messages", job.topic], { partition: job.partition, from: job.offset }),
              title: visibleText(text),
            }, text),
        },
        { title: "Record", wraps: true, hideIfNarrow: true, shownIf: (jobs) => jobs.some(label), of: position },
        ...(scheduled ? [] : [
          {
            title: running ? "Worker" : "Last worker",
            wraps: true,
            hideIfNarrow: true,
            of: (job) => job.member && memberLabel(job),
          },
          { title: "Address", hideIfNarrow: true, shownIf: (jobs) => !jobs.some(label), of: (job) => job.host },
          {
            title: running ? "Attempt" : "Attempts used",
            numeric: true,
            hideIfNarrow: !running,
            of: (job) => count(job.attempt),
          },
          {
            title: "Last error",
            wraps: true,
            hideIfNarrow: true,
            shownIf: (jobs) => !running && jobs.some((job) => job.last_error),
            of: (job) => ERRORS[job.last_error] ?? job.last_error,
          },
        ]),
        {
          title: running ? "Running for" : "Waiting for",
          numeric: true,
          of: (job) => [age(job), isLong(job)],
          draw: ([text, long]) => (long ? state("warn", text, "The handler may hang") : text),
        },
        ...(running ? [] : [{
          title: scheduled ? "Due" : "Next attempt",
          numeric: true,
          of: (job) => (job.retry_in_ms ? `in ${duration(job.retry_in_ms)}` : "due"),
        }, actions.cancelColumn]),
      ],
    });
    this.limits = h("div");
    this.summary = h("span");
    this.node = h("div", { class: name, hidden: true }, h("h2", {}, title), this.limits, this.table.node);
  }

  set({ jobs, total, errors }) {
    this.node.hidden = false;
    this.table.setPartial(errors.length > 0);
    this.table.set(jobs);
    const shown = `${this.name === "scheduled" ? "next" : "oldest"} ${jobs.length}`;
    setChildren(
      this.limits,
      errors.length > 0 && errorNotice(`${plural(errors.length, "partition")} could not be read: ${errors[0].reason}`),
      total > jobs.length && quiet(`The ${shown} of ${count(total)} are shown.`),
    );
    setChildren(this.summary, jobs.length > 0 && [this.badge(jobs[0], total), " · "]);
  }

  badge(oldest, total) {
    const longest = this.name === "running" ? `, the longest for ${age(oldest)}` : "";
    const kind = this.name === "retrying" || isLong(oldest) ? "warn" : "off";
    return state(kind, `${plural(total, "job")} ${this.name}${longest}`);
  }
}
