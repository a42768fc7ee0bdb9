// Leaders and replicas by topic and broker.
import { h, pageUrl } from "../dom.js";
import { cells, legend } from "../replicas.js";
import { orUnknown, problemSummary } from "../status.js";
import { Table } from "../table.js";
import { MAX_PARTITIONS_PER_RESPONSE, summary, topicPicker, topicsToRequest } from "./topics.js";

export default function partitions(page) {
  page.head("Partition health", { sub: "Each square shows the state of one partition's replica on a broker." });
  const partitionsByTopic = new Map();
  const slot = h("div");
  let table = null;
  let brokers = "";
  let rows = null;
  const { tools, changes } = topicPicker(page, (found) => {
    rows = found;
    table?.set(rows);
  });
  const partitionsOf = (row) => partitionsByTopic.get(row.name) ?? [];
  const problemsOf = (row) =>
    partitionsOf(row).flatMap((entry) =>
      entry.problems.map(({ kind, reason }) => ({ kind, reason: `partition ${entry.partition}: ${reason}` }))
    );

  function squares(row, broker) {
    if (row.partitions > MAX_PARTITIONS_PER_RESPONSE) return h("span", { class: "quiet" }, "too many to show");
    if (!partitionsByTopic.has(row.name)) return "–";
    return cells(partitionsOf(row), broker);
  }

  function build(ids) {
    table?.close();
    table = new Table({
      label: "Partitions by topic and broker",
      key: (row) => row.name,
      empty: "No matching topics.",
      columns: [
        {
          title: "Topic",
          wraps: true,
          of: (row) => row.name,
          draw: (name) => h("a", { href: pageUrl(["topics", name]), title: name }, name),
          by: (row) => row.name,
        },
        {
          title: "State",
          of: (row) =>
            page.knowsPartitions &&
            (partitionsByTopic.has(row.name) ? problemsOf(row) : [row.leaderless, row.under_replicated]),
          draw: orUnknown((found, row) => (partitionsByTopic.has(row.name) ? problemSummary(found) : summary(found))),
          by: (row) => row.leaderless * 1e6 + row.under_replicated,
        },
        ...ids.map((id) => ({
          title: `Broker ${id}`,
          of: (row) => partitionsByTopic.get(row.name)?.map((entry) => [entry.leader, entry.replicas, entry.isr]),
          draw: (_, row) => squares(row, id),
        })),
      ],
      onVisibleRows: (rendered, nearby) => page.followSoon(handlersFor(topicsToRequest(rendered, nearby))),
    });
    slot.replaceChildren(table.node);
    if (rows) table.set(rows);
  }

  function handlersFor(requests) {
    const handlers = {
      ...changes,
      "/v1/brokers": (response) => {
        const ids = response.brokers.map((broker) => broker.broker_id).sort((a, b) => a - b);
        if (ids.join() !== brokers) {
          brokers = ids.join();
          build(ids);
        }
      },
    };
    for (const names of requests) {
      handlers[`/v1/partitions/health?leaders=1&topics=${names.join(",")}`] = (response) => {
        for (const name of names) partitionsByTopic.set(name, []);
        for (const entry of response.partitions) partitionsByTopic.get(entry.topic)?.push(entry);
        table?.draw();
      };
    }
    return handlers;
  }

  page.onStatusChange = () => table?.draw();
  page.cleanups.push(() => table?.close());
  page.node.append(tools, legend(), h("br"), slot);
  page.follow(handlersFor([]));
}
