// Cluster health and recent metrics.
import { h, setChildren } from "../dom.js";
import { eventLine } from "../events.js";
import { bytesPerSecond, count, plural, micros, perSecond } from "../format.js";
import { Notices, Reasons } from "../health.js";
import { History } from "../history.js";
import { GROUP_COLUMNS, TREND_COLUMN } from "../lag.js";
import { message } from "../markdown.js";
import { BYTES, Plot } from "../plot.js";
import { problemCount } from "../status.js";
import { Table } from "../table.js";

const PLOTS = [
  ["received_bytes", { title: "Bytes in", format: bytesPerSecond, units: BYTES, about: "Bytes produced, as stored in the log" }],
  ["received_records", { title: "Records in", format: perSecond, about: "Records produced" }],
  ["sent_bytes", { title: "Bytes out", format: bytesPerSecond, units: BYTES, about: "Bytes fetched by consumers" }],
  ["produce_p99_us", { title: "Produce p99", format: micros, sparse: true, about: "99th percentile of produce latency on the slowest broker" }],
  ["fsync_p99_us", { title: "Flush p99", format: micros, sparse: true, about: "99th percentile of fsync latency on the slowest broker" }],
  ["leader_changes", { title: "Leader changes", format: count, bars: true, sum: true, about: "Partition leader changes" }],
];

export default async function overview(page) {
  document.title = "Overview · FlyQ";
  const healthTitle = h("h1", { class: "verdict off" }, "Loading");
  const size = h("p", { class: "sub" }, "\u00a0");
  const reasons = new Reasons();
  const notices = new Notices();
  const information = h("div", { class: "information", hidden: true }, h("h2", {}, "For information"), notices.node);
  let health = null;
  let clientNotices = [];
  const plots = PLOTS.map(([field, options]) => [field, new Plot(options)]);
  const metricsTitle = h("h2", {}, "Recent metrics");
  const events = h("ul", { class: "events" });
  const groups = new Table({ label: "Groups with the most lag", key: (row) => row.path, columns: [...GROUP_COLUMNS, TREND_COLUMN], empty: "No group has lag." });
  const unmeasured = h("p", { class: "quiet" });
  const lagging = h("div", { class: "lagging", hidden: true }, h("h2", {}, "Groups with the most lag"), groups.node, unmeasured);
  page.cleanups.push(() => groups.close());
  page.node.append(
    h("div", { class: "head" }, h("div", { class: "words", "aria-live": "polite" }, healthTitle, size)), page.errors, reasons.node, information,
    metricsTitle, h("div", { class: "plots" }, plots.map(([, plot]) => plot.node)), lagging,
    h("h2", {}, "Recent activity"), events, h("p", {}, h("a", { href: "#/activity" }, "All activity")),
  );
  const history = new History();
  const draw = () => {
    for (const [field, plot] of plots) plot.set(history.points(field));
    setChildren(metricsTitle, `Last ${plots[0][1].minutes} minutes`);
  };
  function showVerdict() {
    if (!health) return;
    const all = [...clientNotices, ...(health.notices ?? [])];
    notices.set(all);
    information.hidden = !all.length;
    const problems = health.counts ? problemCount(health.counts) : null;
    const healthy = all.length ? `The cluster is healthy, with ${plural(all.length, "notice")}` : "Everything is healthy";
    healthTitle.className = `verdict ${problems === null ? "off" : problems ? "bad" : ""}`;
    setChildren(healthTitle, problems === null ? message(health.error.message) : problems ? `${plural(problems, "problem needs", "problems need")} attention` : healthy);
  }
  page.follow({
    "/v1/clients/notices": (response) => { clientNotices = response.notices; showVerdict(); },
    "/v1/cluster/health": (response) => {
      health = response;
      showVerdict();
      reasons.set(response.counts ? response : { reasons: [], counts: {} });
      lagging.hidden = !response.lagging;
      groups.setPartial(Boolean(response.offsets_left_out));
      groups.set(response.lagging ?? []);
      setChildren(unmeasured, response.offsets_left_out ? `The lag of ${plural(response.offsets_left_out, "committed offset")} is not measured; groups in use come first.` : "");
    },
    "/v1/cluster": (cluster) => setChildren(size, [
      plural(cluster.brokers.length, "broker"), plural(cluster.topics, "topic"), plural(cluster.partitions, "partition"),
      ...(cluster.reassigning ? [`${count(cluster.reassigning)} being reassigned`] : []),
      cluster.controller === null ? "no controller" : `broker ${cluster.controller} is the controller`,
    ].join(" · ")),
    "/v1/history?last=10": (response) => { history.add(response); draw(); },
    "/v1/activity?limit=6": (response) => setChildren(events, response.events.map(eventLine)),
  });
  await history.load();
  draw();
}
