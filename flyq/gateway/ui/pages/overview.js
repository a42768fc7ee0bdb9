// Cluster health and recent metrics.
import { h, setChildren } from "../dom.js";
import { EventList } from "../events.js";
import { bytesPerSecond, count, micros, perSecond, plural } from "../format.js";
import { Notices, Reasons } from "../health.js";
import { History } from "../history.js";
import { GROUP_COLUMNS, TREND_COLUMN } from "../lag.js";
import { HEALTH } from "../page.js";
import { BYTES, Plot } from "../plot.js";
import { hidden } from "../session.js";
import { problemCount } from "../status.js";
import { Table } from "../table.js";

const PLOTS = [
  ["received_bytes", {
    title: "Bytes in",
    format: bytesPerSecond,
    units: BYTES,
    about: "Bytes produced, as stored in the log",
  }],
  ["received_records", { title: "Records in", format: perSecond, about: "Records produced" }],
  ["sent_bytes", { title: "Bytes out", format: bytesPerSecond, units: BYTES, about: "Bytes fetched by consumers" }],
  ["produce_p99_us", {
    title: "Produce p99",
    format: micros,
    sparse: true,
    about: "99th percentile of produce latency on the slowest broker",
  }],
  ["fsync_p99_us", {
    title: "Flush p99",
    format: micros,
    sparse: true,
    about: "99th percentile of fsync latency on the slowest broker",
  }],
  ["leader_changes", {
    title: "Leader changes",
    format: count,
    bars: true,
    sum: true,
    about: "Partition leader changes",
  }],
];

/** Return the kind and the text of the headline. Only a user who sees everything can be told that all is well. */
function verdict(health, noticeCount) {
  if (!health) return ["off", "Health unknown"];
  const problems = problemCount(health.counts);
  if (problems) return ["bad", `${plural(problems, "problem needs", "problems need")} attention`];
  if (health.offsets_left_out) return ["off", "No problems found, but some lag is unknown"];
  if (hidden.size) return ["off", "No problems in what you may see"];
  return ["", noticeCount ? `The cluster is healthy, with ${plural(noticeCount, "notice")}` : "Everything is healthy"];
}

const clusterSize = (cluster) =>
  [
    plural(cluster.brokers.length, "broker"),
    plural(cluster.topics, "topic"),
    plural(cluster.partitions, "partition"),
    ...(cluster.reassigning ? [`${count(cluster.reassigning)} being reassigned`] : []),
    cluster.controller === null ? "no controller" : `broker ${cluster.controller} is the controller`,
  ].join(" · ");

class LaggingGroups {
  constructor() {
    const empty = hidden.has("group") ? "None of the groups that you may see is behind." : "No group has lag.";
    this.table = new Table({
      label: "Groups with the most lag",
      key: (row) => row.path,
      columns: [...GROUP_COLUMNS, TREND_COLUMN],
      empty,
    });
    this.unmeasured = h("p", { class: "quiet" });
    this.node = h(
      "div",
      { class: "lagging", hidden: true },
      h("h2", {}, "Groups with the most lag"),
      this.table.node,
      this.unmeasured,
    );
  }

  set({ lagging, counts, offsets_left_out: leftOut }) {
    this.node.hidden = false;
    this.table.setPartial(Boolean(leftOut || counts["broker-unreachable"] || counts.leaderless));
    this.table.set(lagging);
    const reason = hidden.has("cluster")
      ? "fully measured with your permissions"
      : "measured; groups in use come first";
    setChildren(this.unmeasured, leftOut ? `The lag of ${plural(leftOut, "committed offset")} is not ${reason}.` : "");
  }
}

export default function overview(page) {
  document.title = "Overview · FlyQ";
  const healthTitle = h("h1", { class: "verdict off" }, "Loading");
  const size = h("p", { class: "sub" }, "\u00a0");
  const [reasons, notices, lagging, events, history] = [
    new Reasons(),
    new Notices(),
    new LaggingGroups(),
    new EventList(),
    new History(),
  ];
  const information = h("div", { class: "information", hidden: true }, h("h2", {}, "For information"), notices.node);
  let health = null;
  let clientNotices = [];
  const plots = PLOTS.map(([field, options]) => [field, new Plot(options)]);
  const metricsTitle = h("h2", {}, "Recent metrics");
  const seesCluster = !hidden.has("cluster");
  page.cleanups.push(() => lagging.table.close());
  page.node.append(
    h("div", { class: "head" }, h("div", { class: "words", "aria-live": "polite" }, healthTitle, size)),
    page.hiddenNote,
    page.errors,
    reasons.node,
    information,
    h(
      "div",
      {},
      seesCluster && [metricsTitle, history.note, h("div", { class: "plots" }, plots.map(([, plot]) => plot.node))],
    ),
    lagging.node,
    h(
      "div",
      {},
      seesCluster &&
        [h("h2", {}, "Recent activity"), events.node, h("p", {}, h("a", { href: "#/activity" }, "All activity"))],
    ),
  );
  const draw = () => {
    for (const [field, plot] of plots) plot.set(history.points(field), page.isStale);
    setChildren(metricsTitle, `Last ${plots[0][1].minutes} minutes`);
  };
  function showVerdict() {
    const isUnknown = page.isStale || page.failures.has(HEALTH);
    if (!health && !isUnknown) return;
    const all = [...clientNotices, ...(health?.notices ?? [])];
    notices.set(all);
    information.hidden = !all.length;
    const [kind, text] = verdict(isUnknown ? null : health, all.length);
    healthTitle.className = `verdict ${kind}`;
    setChildren(healthTitle, text);
  }
  page.onStatusChange = () => {
    showVerdict();
    draw();
  };
  page.follow({
    [HEALTH]: (response) => {
      health = response;
      showVerdict();
      reasons.set(response);
      lagging.set(response);
    },
    ...(seesCluster && {
      "/v1/clients/notices": (response) => {
        clientNotices = response.notices;
        showVerdict();
      },
      "/v1/cluster": (cluster) => setChildren(size, clusterSize(cluster)),
      ...history.handlers(page, draw),
      "/v1/activity?limit=6": (response) => events.set(response.events),
    }),
  });
}
