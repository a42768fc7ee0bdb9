// Broker details and the Raft quorum.
import { h, quiet, setChildren } from "../dom.js";
import { bytes, bytesPerSecond, count, duration, formatTime, micros, plural } from "../format.js";
import { History } from "../history.js";
import { message } from "../markdown.js";
import { BYTES, Plot } from "../plot.js";
import { colourOf, definitionList, state } from "../status.js";
import { Table } from "../table.js";

const p99 = (latency) => micros(latency.count ? latency.p99_us : -1);

function raftRole([kind, text]) {
  if (kind === "bad") return state("bad", text);
  return kind === "ok" ? h("strong", {}, text) : text;
}

function voting({ raft, voter }) {
  if (raft.error) return "–";
  if (!voter) return "no: observer";
  if (raft.writer_stalled) return "no: disk stalled";
  return raft.full ? "yes" : "no: catching up";
}

const VOTERS = [
  { title: "Broker", of: (row) => row.broker_id, by: (row) => row.broker_id },
  {
    title: "Role",
    of: (row) => row.raft.error ? ["bad", "unreachable"] : [row.raft.role === "leader" ? "ok" : "off", row.raft.role],
    draw: raftRole,
  },
  { title: "Term", numeric: true, of: (row) => count(row.raft.term) },
  { title: "Committed", numeric: true, hideIfNarrow: true, of: (row) => count(row.raft.commit) },
  { title: "Applied", numeric: true, of: (row) => count(row.raft.applied) },
  { title: "Flushed", numeric: true, hideIfNarrow: true, of: (row) => count(row.raft.durable) },
  { title: "Voting", of: voting },
];

function brokerState(row, reasons) {
  if (row.about.error) return state("bad", "unreachable");
  if (row.fenced) return state("bad", "fenced");
  if (reasons.length) return state(colourOf(reasons), "needs attention");
  const condition = ["demoted", "slow", "draining"].find((name) => row[name]);
  return condition ? state("warn", condition) : state("ok", "live");
}

/** What the cluster knows of a broker, even if that does not respond. */
function clusterFacts(row, controller) {
  const suspended = row.suspension && plural(Math.ceil(row.suspension_ms / 60000), "minute");
  const otherRole = row.voter ? "follower" : "observer";
  const inSync = `${count(row.in_sync)} of ${count(row.replicas)}`;
  return [
    ["Address", row.port ? `${row.host}:${row.port}` : "none on this listener"],
    row.rack && ["Rack", row.rack],
    row.slow && ["Likely cause", row.slow === "cpu" ? "CPU" : row.slow],
    suspended && ["Automatic demotion", `suspended for ${suspended} (${row.suspension})`],
    ["Role", row.broker_id === controller ? h("strong", {}, "controller") : otherRole],
    ["Leaders", `${count(row.leads)} of ${plural(row.replicas, "replica")}`],
    ["In sync", row.in_sync === row.replicas ? "all" : state("warn", inSync)],
  ];
}

/** What a broker reports of itself. */
function ownFacts(about) {
  const expiries = about.certificates.map((certificate) => certificate.expires_ms);
  return [
    ["Disk free", about.disk_total > 0 ? `${bytes(about.disk_free)} of ${bytes(about.disk_total)}` : "–"],
    ["Flush p99", p99(about.recent_fsync)],
    ["Event loop lag p99", p99(about.recent_loop_lag)],
    ["Memory", bytes(about.resident_bytes)],
    ["Connections", count(about.connections)],
    ["Started", formatTime(about.started_ms)],
    ["Certificate", expiries.length ? `${duration(Math.min(...expiries) - about.wall_ms)} left` : "none"],
    ["Version", about.version],
  ];
}

class Broker {
  constructor(id) {
    this.id = id;
    this.title = h("h2", {}, `Broker ${id}`);
    this.state = h("span");
    this.reasonList = h("div");
    this.facts = h("div");
    this.plot = new Plot({ title: "Bytes in", format: bytesPerSecond, units: BYTES });
    this.node = h(
      "section",
      { class: "panel" },
      h("header", {}, this.title, this.state),
      this.reasonList,
      this.plot.node,
      h("br"),
      this.facts,
    );
  }

  set(row, controller) {
    const about = row.about.error ? null : row.about;
    const reasons = about ? [...about.reasons, ...about.notices] : [{ text: row.about.error.message }];
    setChildren(this.state, brokerState(row, reasons));
    setChildren(this.reasonList, reasons.map(({ text }) => h("p", { class: "notice bad" }, message(text))));
    setChildren(this.facts, definitionList([...clusterFacts(row, controller), ...(about ? ownFacts(about) : [])]));
  }
}

export default function brokers(page) {
  page.head("Brokers");
  const history = new History();
  const panels = h("div", { class: "panels" });
  const voters = new Table({ label: "Raft", columns: VOTERS, key: (row) => row.broker_id });
  page.cleanups.push(() => voters.close());
  page.node.append(
    panels,
    history.note,
    h("h2", {}, "Raft"),
    quiet("Raft replicates topics, leaders and configuration. Changes require a majority of the voters."),
    voters.node,
  );
  const brokerPanels = new Map();
  const draw = () => {
    for (const broker of brokerPanels.values()) {
      broker.plot.set(history.points("received_bytes", broker.id), page.isStale);
    }
  };
  page.onStatusChange = () => {
    if (page.isStale) {
      for (const broker of brokerPanels.values()) {
        setChildren(broker.state, state("off", "unknown"));
      }
    }
    draw();
  };
  page.follow({
    "/v1/cluster/brokers": (response) => {
      for (const row of response.brokers) {
        if (!brokerPanels.has(row.broker_id)) {
          brokerPanels.set(row.broker_id, new Broker(row.broker_id));
          panels.append(brokerPanels.get(row.broker_id).node);
        }
        brokerPanels.get(row.broker_id).set(row, response.controller);
      }
      for (const [id, broker] of brokerPanels) {
        if (!response.brokers.some((row) => row.broker_id === id)) {
          broker.node.remove();
          brokerPanels.delete(id);
        }
      }
      voters.set(response.brokers);
      draw();
    },
    ...history.handlers(page, draw),
  });
}
