// A consumer group's offsets, lag and members.
import { h, put, to } from "../dom.js";
import { clock, count, duration, many } from "../format.js";
import { groupState } from "../lag.js";
import { MILLISECONDS, Plot } from "../plot.js";
import { Table } from "../table.js";

// The IDs of classic Kafka members begin with the client ID and end with a UUID.
const short = (member) => member.instance ?? `${member.client_id || "member"} ${member.member.slice(-36).slice(0, 6)}`;

export default function group(page) {
  const path = `/v1/groups/${location.hash.split("?")[0].split("/")[2]}`;
  page.head(page.path[1], { back: ["#/groups", "Groups"] });
  const lag = new Plot({ title: "Lag in records", format: count });
  const late = new Plot({ title: "Time lag", format: duration, units: MILLISECONDS });
  const owners = new Map();
  const offsets = new Table({
    label: "Committed offsets", key: (row) => `${row.topic_id}:${row.partition}`, empty: "No committed offsets.",
    columns: [
      { title: "Partition", of: (row) => [row.topic, row.partition, row.offset], draw: ([topic, partition, offset]) => (topic === null ? "deleted topic" : h("a", { href: to(["messages", topic], { partition, from: offset }), title: "Messages from this offset" }, `${topic}-${partition}`)), by: (row) => `${row.topic} ${String(row.partition).padStart(6, "0")}` },
      { title: "Committed", num: true, of: (row) => count(row.offset) },
      { title: "Lag", num: true, of: (row) => (row.lag === null ? "unknown" : count(row.lag)), by: (row) => row.lag ?? -1 },
      { title: "Time lag", num: true, of: (row) => (row.lag ? duration(row.lag_seconds === null ? null : row.lag_seconds * 1000) : "–"), by: (row) => row.lag_seconds ?? -1 },
      { title: "Last commit", low: true, of: (row) => clock(row.time_ms) },
      { title: "Member", low: true, of: (row) => owners.get(`${row.topic_id}:${row.partition}`) ?? "unassigned" },
    ],
  });
  const members = new Table({
    label: "Members", key: (row) => row.member, empty: "No active members.",
    columns: [
      { title: "Member", of: short, by: short },
      { title: "Address", low: true, of: (row) => row.host },
      { title: "Topics", of: (row) => row.topics.join(", ") },
      { title: "Partitions", num: true, of: (row) => count(row.assigned.length), by: (row) => row.assigned.length },
      { title: "", of: (row) => (row.away ? "away" : "") },
    ],
  });
  page.ends.push(() => { offsets.close(); members.close(); });
  const points = [];
  const waits = [];
  page.node.append(h("div", { class: "plots" }, lag.node, late.node), h("h2", {}, "Partitions"), offsets.node, h("h2", {}, "Members"), members.node);
  page.follow({ [path]: (answer) => {
    put(page.title, answer.group);
    put(page.sub, groupState(answer.state, answer.members.length), ` · ${many(answer.members.length, "member")} · ${answer.coordinator === null ? "no coordinator" : `coordinated by broker ${answer.coordinator}`}`);
    owners.clear();
    for (const member of answer.members) for (const one of member.assigned) owners.set(`${one.topic_id}:${one.partition}`, short(member));
    const now = Date.now();
    if (!points.length) points.push(...answer.trend.map((value, at) => ({ at: now - (answer.trend.length - at) * answer.trend_ms, value })));
    points.push({ at: now, value: answer.lag });
    waits.push({ at: now, value: answer.lag_seconds === null ? null : answer.lag_seconds * 1000 });
    for (const list of [points, waits]) if (list.length > 1000) list.shift();
    lag.set(points);
    late.set(waits);
    offsets.set(answer.offsets);
    members.set(answer.members);
  } }, 2);
}
