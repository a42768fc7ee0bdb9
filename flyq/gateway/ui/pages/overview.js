// Cluster health and recent metrics.
import { h, put } from "../dom.js";
import { eventLine } from "../events.js";
import { bytesPerSecond, count, many, micros, perSecond } from "../format.js";
import { Reasons } from "../health.js";
import { History } from "../history.js";
import { GROUP_COLUMNS, TREND_COLUMN } from "../lag.js";
import { BYTES, Plot } from "../plot.js";
import { things } from "../status.js";
import { Table } from "../table.js";

const PLOTS = [
  ["received_bytes", { title: "Bytes in", format: bytesPerSecond, units: BYTES, about: "Bytes produced, as stored in the log" }],
  ["received_records", { title: "Records in", format: perSecond, about: "Records produced" }],
  ["sent_bytes", { title: "Bytes out", format: bytesPerSecond, units: BYTES, about: "Bytes fetched by consumers" }],
  ["produce_p99_us", { title: "Produce p99", format: micros, about: "99th percentile of produce latency on the slowest broker" }],
  ["fsync_p99_us", { title: "Flush p99", format: micros, about: "99th percentile of fsync latency on the slowest broker" }],
  ["leader_changes", { title: "Leader changes", format: count, bars: true, sum: true, about: "Partition leader changes" }],
];

export default async function overview(page) {
  document.title = "Overview · FlyQ";
  const verdict = h("h1", { class: "verdict off" }, "Loading");
  const size = h("p", { class: "sub" }, "\u00a0");
  const reasons = new Reasons();
  const plots = PLOTS.map(([field, options]) => [field, new Plot(options)]);
  const since = h("h2", {}, "Recent metrics");
  const events = h("ul", { class: "events" });
  const groups = new Table({ label: "Groups with the most lag", key: (row) => row.path, columns: [...GROUP_COLUMNS, TREND_COLUMN], empty: "No group has lag." });
  const lagging = h("div", { class: "lagging", hidden: true }, h("h2", {}, "Groups with the most lag"), groups.node);
  page.ends.push(() => groups.close());
  page.node.append(
    h("div", { class: "head" }, h("div", { class: "words", "aria-live": "polite" }, verdict, size)), page.faults, reasons.node,
    since, h("div", { class: "plots" }, plots.map(([, plot]) => plot.node)), lagging,
    h("h2", {}, "Recent activity"), events, h("p", {}, h("a", { href: "#/activity" }, "All activity")),
  );
  const history = new History();
  const draw = () => {
    for (const [field, plot] of plots) plot.set(history.points(field));
    put(since, `Last ${plots[0][1].minutes} minutes`);
  };
  page.follow({
    "/v1/cluster/health": (answer) => {
      const found = answer.counts ? things(answer.counts) : null;
      verdict.className = `verdict ${found === null ? "off" : found ? "bad" : ""}`;
      put(verdict, found === null ? answer.error.message : found ? `${many(found, "problem needs", "problems need")} attention` : "Everything is healthy");
      reasons.set(found === null ? { reasons: [], counts: {} } : answer);
      lagging.hidden = !answer.lagging;
      groups.set(answer.lagging ?? []);
    },
    "/v1/cluster": (cluster) => put(size, [
      many(cluster.brokers.length, "broker"), many(cluster.topics, "topic"), many(cluster.partitions, "partition"),
      ...(cluster.reassigning ? [`${count(cluster.reassigning)} being reassigned`] : []),
      cluster.controller === null ? "no controller" : `broker ${cluster.controller} is the controller`,
    ].join(" · ")),
    "/v1/history?last=10": (answer) => { history.add(answer); draw(); },
    "/v1/activity?limit=6": (answer) => put(events, answer.events.map(eventLine)),
  });
  await history.load();
  draw();
}
