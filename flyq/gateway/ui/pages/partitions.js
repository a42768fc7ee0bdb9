// Leaders and replicas by topic and broker.
import { h, put, to } from "../dom.js";
import { cells, legend } from "../replicas.js";
import { troubles } from "../status.js";
import { Table } from "../table.js";
import { ROOM, ask, picker, summary } from "./topics.js";

export default async function partitions(page) {
  page.head("Partition health", { sub: "Each square shows the state of one partition's replica on a broker." });
  const known = new Map();
  const slot = h("div");
  let table = null;
  let brokers = "";
  let rows = [];
  let wait = 0;
  let mark = null;
  const { tools, load } = picker(page, (found) => { rows = found; table?.set(rows); });
  const of = (row) => known.get(row.name) ?? [];
  const worst = (row) => of(row).flatMap((one) => one.problems.map(({ kind, reason }) => ({ kind, reason: `partition ${one.partition}: ${reason}` })));

  function build(ids) {
    table?.close();
    table = new Table({
      label: "Partitions by topic and broker", key: (row) => row.name, empty: "No matching topics.",
      columns: [
        { title: "Topic", of: (row) => row.name, draw: (name) => h("a", { href: to(["topics", name]), title: name }, name), by: (row) => row.name },
        ...ids.map((id) => ({ title: `Broker ${id}`, of: (row) => of(row).map((one) => [one.leader, one.replicas, one.isr]), draw: (_, row) => (row.partitions > ROOM ? h("span", { class: "quiet" }, "too many to show") : cells(of(row), id)) })),
        { title: "State", of: (row) => (known.has(row.name) ? worst(row) : [row.leaderless, row.under_replicated]), draw: (found, row) => (known.has(row.name) ? troubles(found) : summary(found)), by: (row) => row.leaderless * 1e6 + row.under_replicated },
      ],
      seen: (there) => { clearTimeout(wait); wait = setTimeout(() => follow(there), wait ? 120 : 0); },
    });
    put(slot, table.node);
    table.set(rows);
  }

  function follow(there) {
    const names = ask(there);
    page.follow({
      "/v1/cluster": (cluster) => {
        const ids = cluster.brokers.map((broker) => broker.broker_id);
        if (ids.join() !== brokers) { brokers = ids.join(); build(ids); }
        const now = `${cluster.topics} ${cluster.partitions} ${cluster.leaderless} ${cluster.under_replicated}`;
        if (mark !== null && mark !== now) page.run(load);
        mark = now;
      },
      ...(names.length ? { [`/v1/partitions/health?leaders=1&topics=${names.join(",")}`]: (answer) => {
        for (const name of names) known.set(name, []);
        for (const one of answer.partitions) known.get(one.topic)?.push(one);
        table?.draw();
      } } : {}),
    });
  }

  page.ends.push(() => { clearTimeout(wait); table?.close(); });
  page.node.append(tools, legend(), h("br"), slot);
  follow([]);
  await load();
}
