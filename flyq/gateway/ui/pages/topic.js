// A topic's partitions and configuration.
import { button, h, pageUrl, quiet, setChildren } from "../dom.js";
import { bytes, count, duration, filtered, formatTime, plural } from "../format.js";
import { GROUP_COLUMNS } from "../lag.js";
import { get } from "../live.js";
import { replicas } from "../replicas.js";
import { hidden } from "../session.js";
import { colourOf, definitionList, errorNotice, notice, orUnknown, problemSummary, state } from "../status.js";
import { SUBJECT_COLUMNS, topicOf } from "../subjects.js";
import { Table, withTier } from "../table.js";

/** An index that lags by less than this is still catching up, so its single gap is not reported. */
const INDEX_GRACE_MS = 10_000;

/** The number of partitions that always fits into one response. */
const PARTITIONS_PER_RESPONSE = 450;

const REFRESH_MS = 5000;

const MAX_SEGMENTS = 100;
const SEGMENTS = [
  { title: "Segment", of: (row) => count(row.base_offset) },
  { title: "Offsets", numeric: true, of: (row) => count(row.next_offset - row.base_offset) },
  { title: "Size", numeric: true, of: (row) => bytes(row.size) },
  { title: "Newest record", hideIfNarrow: true, of: (row) => formatTime(row.max_timestamp) },
  { title: "Index entries", numeric: true, of: (row) => count(row.index_entries) },
  {
    title: "Indexed",
    hideIfNarrow: true,
    of: (row) => [row.index_strategy, row.stale],
    draw: ([strategy, stale]) => (stale ? state("warn", `${strategy}, rebuild pending`) : strategy),
  },
  { title: "", of: (row) => (row.sealed ? "sealed" : "active") },
];

const INDEXES = [
  { title: "Index", of: (row) => row.kind },
  { title: "Entries", numeric: true, of: (row) => count(row.entries) },
  { title: "Size", numeric: true, of: (row) => bytes(row.size) },
  {
    title: "Per 1,000 records",
    numeric: true,
    hideIfNarrow: true,
    of: (row) => row.entries_per_1000_records.toFixed(1),
  },
  {
    title: "Not yet indexed",
    of: (row) => [row.stale_records, row.stale_ms],
    draw: ([records, ms]) => (records > 0 ? `${plural(records, "record")}, ${duration(ms)}` : "none"),
  },
  {
    title: "Gaps",
    of: (row) => (row.gap_count === 1 && row.stale_ms < INDEX_GRACE_MS ? [0] : [row.gap_count, row.gaps[0]?.reason]),
    draw: ([gaps, why]) => (gaps ? state("warn", `${count(gaps)}: ${why}`, why) : "none"),
  },
];

/** Details of one partition, loaded on demand. */
async function details(page, node, entry) {
  const path = `/v1/topics/${encodeURIComponent(entry.topic)}`;
  const from = entry.partition ? `&after=${encodeURIComponent(`${entry.topic}:${entry.partition - 1}`)}` : "";
  try {
    const [logs, indexes] = await page.load(() =>
      Promise.all([
        get(`${path}/partitions?segments=1${from}`),
        get(`${path}/indexes?${entry.leader === null ? "" : `broker=${entry.leader}`}${from}`),
      ])
    );
    const log = logs.partitions.find((row) => row.partition === entry.partition);
    if (log?.error) throw new Error(log.error.message);
    const segments = new Table({ label: "Segments", columns: SEGMENTS, key: (row) => row.base_offset });
    const indexTable = new Table({ label: "Indexes", columns: INDEXES, key: (row) => row.kind });
    segments.set([...(log?.segments ?? [])].reverse().slice(0, MAX_SEGMENTS));
    const older = (log?.segments?.length ?? 0) - MAX_SEGMENTS;
    indexTable.set(indexes.indexes.filter((row) => row.partition === entry.partition));
    setChildren(
      node,
      h("h2", {}, `Partition ${entry.partition}`),
      segments.node,
      older > 0 ? notice(`${plural(older, "older segment")} omitted`) : h("br"),
      indexTable.node,
    );
    for (const table of [segments, indexTable]) table.close();
  } catch (error) {
    setChildren(node, errorNotice(error));
  }
}

/** Fill `node` with `load`, now and at intervals. After a failure, it looks old and follows the error. */
function polled(page, node, load) {
  const failure = h("div");
  let loading = false;
  async function refresh() {
    if (loading || document.hidden) return;
    loading = true;
    const error = await load().then(() => null, (reason) => reason);
    node.classList.toggle("outdated", Boolean(error));
    setChildren(failure, error && errorNotice(error));
    loading = false;
  }
  const timer = setInterval(refresh, REFRESH_MS);
  page.cleanups.push(() => clearInterval(timer));
  refresh();
  return h("div", {}, failure, node);
}

/** The topic's groups. They are polled, because the list can span pages and costs a fetch per partition. */
function groupsOf(page, path) {
  const table = new Table({
    label: "Groups",
    key: (row) => row.path,
    columns: GROUP_COLUMNS,
    empty: `No group ${hidden.has("group") ? "that you may see " : ""}consumes this topic.`,
  });
  page.cleanups.push(() => table.close());
  return polled(page, table.node, async () => {
    const rows = [];
    let after = "";
    do {
      const response = await get(`${path}/groups?after=${after}`);
      rows.push(...response.groups);
      after = response.next_page; // already percent-encoded
    } while (after);
    table.set(rows);
  });
}

/** A subject can also be named after the topic and a record's qualified name. */
const belongsTo = (subject, name) =>
  topicOf(subject) === name || (!topicOf(subject) && !subject.includes("-", name.length + 1));

/** The topic's subjects. The section is absent if there are none. */
function subjectsOf(page, name) {
  const table = new Table({ label: "Subjects", key: (row) => row.subject, columns: SUBJECT_COLUMNS });
  const node = h("div", { class: "subjects", hidden: true }, h("h2", {}, "Schemas"), table.node);
  page.cleanups.push(() => table.close());
  return polled(page, node, async () => {
    const { subjects } = await get(`/v1/subjects?prefix=${encodeURIComponent(`${name}-`)}`);
    table.set(subjects.filter(({ subject }) => belongsTo(subject, name)));
    node.hidden = !table.rows.length;
  });
}

function settingsOf(page, path) {
  const [changed, all] = [h("div"), h("div")];
  const node = h("div", { hidden: true }, changed, h("details", {}, h("summary", {}, "All settings"), all));
  return polled(page, node, async () => {
    const { configs, readable_configs: readable } = await get(path);
    const entries = Object.entries(configs);
    const overridden = entries.filter(([, entry]) => entry.origin !== "default");
    const line = ([key, entry]) => {
      const origin = entry.origin !== "default" && h("span", { class: "quiet" }, ` · ${entry.origin}`);
      return [h("code", {}, key), [entry.value || "–", key in readable && ` (${readable[key]})`, origin]];
    };
    if (overridden.length) setChildren(changed, definitionList(overridden.map(line)));
    else setChildren(changed, quiet("All settings have their defaults."));
    setChildren(all, definitionList(entries.map(line)));
    node.hidden = false;
  });
}

/** Show the last stable offset too, while a transaction holds back consumers. */
function highWatermark([high, stable], row) {
  const isHeldBack = stable >= 0 && stable < high;
  if (!isHeldBack) return count(high);
  const href = pageUrl(["transactions"], { search: `${row.topic}-${row.partition}` });
  const link = h("a", { href, title: "Consumers wait here for a transaction" }, `(stable to ${count(stable)})`);
  return [count(high), " ", link];
}

function followerLag([broker, records, ms]) {
  const time = ms > 1000 ? `, ${duration(ms)}` : "";
  return `broker ${broker}: ${records < 0 ? "unknown" : plural(records, "record")}${time}`;
}

function replicaLag(followers) {
  const lags = followers.map(([, records]) => records);
  const text = lags.some((lag) => lag < 0) ? "unknown" : count(Math.max(0, ...lags));
  return h("span", { title: followers.map(followerLag).join("\n") }, text);
}

/** The page's subtitle. It has totals only once the logs of all partitions are known. */
function totals(partitionCount, logs) {
  const parts = [plural(partitionCount, "partition")];
  if (logs.size >= partitionCount) {
    const sum = (field) => [...logs.values()].reduce((total, log) => total + field(log), 0);
    const offsets = sum((log) => Math.max(0, log.watermarks.high - log.watermarks.low));
    const remote = sum((log) => log.remote_size ?? 0);
    parts.push(plural(offsets, "offset"), bytes(sum((log) => log.size)));
    if (remote) parts.push(`${bytes(remote)} remote`);
  }
  return parts.join(" · ");
}

/** Partitions with errors sort first, and then those with warnings. */
const rankOf = ({ problems }) => ["bad", "warn", "ok"].indexOf(colourOf(problems ?? []));

export default async function topic(page) {
  const name = page.path[1];
  page.head(name, {
    back: ["#/topics", "Topics"],
    actions: [
      h("a", { class: "button", href: pageUrl(["clients"], { topic: name }) }, "Clients"),
      h("a", { class: "button main", href: pageUrl(["messages", name]) }, "Messages"),
    ],
  });
  const path = `/v1/topics/${encodeURIComponent(name)}`;
  const logs = new Map();
  const open = new Map();
  const rows = [];
  const logOf = (row) => logs.get(row.partition);
  const toggle = (partition) => {
    if (!open.delete(partition)) {
      const node = h("div", {}, notice("Loading"));
      open.set(partition, node);
      details(page, node, rows.find((row) => row.partition === partition));
    }
    page.remember({ open: [...open.keys()].join() });
    table.draw();
  };
  const expander = ([partition, expanded]) => {
    const click = () => {
      toggle(partition);
      table.focus(table.rows.findIndex((row) => row.partition === partition));
    };
    const props = { class: "plain", "aria-expanded": String(expanded), title: "Segments and indexes" };
    return button(props, click, `${expanded ? "\u25be" : "\u25b8"} ${partition}`);
  };
  const followerLags = (row) => row.followers.map((entry) => [entry.broker_id, entry.lag_records, entry.caught_up_ms]);
  const table = new Table({
    label: "Partitions",
    key: (row) => row.partition,
    open: (row) => open.get(row.partition),
    empty: "No partition has a problem.",
    onVisibleRows: (_, nearby) => follow(nearby),
    columns: [
      {
        title: "Partition",
        of: (row) => [row.partition, open.has(row.partition)],
        draw: expander,
        by: (row) => row.partition,
      },
      {
        title: "State",
        of: (row) => page.knowsPartitions && row.problems,
        draw: orUnknown(problemSummary),
        by: rankOf,
      },
      { title: "Replicas", of: (row) => [row.leader, row.replicas, row.isr], draw: (_, row) => replicas(row) },
      { title: "Epoch", numeric: true, hideIfNarrow: true, of: (row) => row.leader_epoch },
      {
        title: "Start offset",
        numeric: true,
        hideIfNarrow: true,
        of: (row) => [logOf(row)?.watermarks.low ?? null, logOf(row)?.local_start_offset],
        draw: withTier(count, "local"),
      },
      {
        title: "High watermark",
        numeric: true,
        of: (row) => [logOf(row)?.watermarks.high ?? row.high_watermark, logOf(row)?.last_stable_offset ?? -1],
        draw: highWatermark,
        by: (row) => logOf(row)?.watermarks.high ?? 0,
      },
      {
        title: "Replica lag",
        numeric: true,
        of: followerLags,
        draw: replicaLag,
        by: (row) => Math.max(0, ...row.followers.map((entry) => entry.lag_records)),
      },
      {
        title: "Size",
        numeric: true,
        of: (row) => [logOf(row)?.size ?? null, logOf(row)?.remote_size],
        draw: withTier(bytes, "remote"),
        by: (row) => logOf(row)?.size ?? 0,
      },
      { title: "Segments", numeric: true, hideIfNarrow: true, of: (row) => count(logOf(row)?.segment_count ?? null) },
      {
        title: "Index / MiB",
        numeric: true,
        hideIfNarrow: true,
        of: (row) => (logOf(row) ? logOf(row).index.entries_per_mib.toFixed(0) : "–"),
      },
    ],
  });
  page.onStatusChange = showRows;
  page.cleanups.push(() => table.close());
  const problemsOnly = page.checkbox("problems", showRows);
  const countLabel = h("span", { class: "found", "aria-live": "polite" });
  page.node.append(h("div", { class: "tools" }, h("label", {}, problemsOnly, "With problems"), countLabel), table.node);
  function showRows() {
    const shown = rows.filter((row) => !problemsOnly.checked || row.problems?.length);
    setChildren(countLabel, problemsOnly.checked && filtered(shown.length, rows.length, "partition"));
    table.setPartial(!page.knowsPartitions || !hasHealth);
    table.set(shown);
  }
  let hasHealth = false;
  function showHealth(response) {
    for (const entry of response.partitions) rows[entry.partition] = entry;
    hasHealth = true;
    showRows();
  }
  /** Those with problems can be sorted and filtered for, even if they are not among the requested ones. */
  function showUnhealthy(response) {
    const end = response.next_page ? response.partitions.at(-1)?.partition ?? 0 : rows.length;
    for (const row of rows.slice(0, end)) row.problems = [];
    showHealth(response);
  }
  // Request leader details only from the first visible partition on, because there may be thousands.
  function follow(visibleRows) {
    const isWide = rows.length > PARTITIONS_PER_RESPONSE;
    const first = visibleRows.length ? Math.min(...visibleRows.map((row) => row.partition)) : 0;
    const after = isWide && first > 0 ? `after=${encodeURIComponent(`${name}:${first - 1}`)}` : "";
    page.followSoon({
      [`${path}/partitions/health?leaders=1&${after}`]: showHealth,
      ...(isWide && { [`${path}/partitions/health?leaders=1&unhealthy=1`]: showUnhealthy }),
      [`${path}/partitions?${after}`]: (response) => {
        for (const log of response.partitions) {
          if (log.error) logs.delete(log.partition);
          else logs.set(log.partition, log);
        }
        table.draw();
        setChildren(page.sub, totals(rows.length, logs));
      },
    });
  }
  const { partitions } = await page.load(() => get(path));
  if (page.isClosed) return;
  for (const entry of partitions) {
    rows[entry.partition] ??= { topic: name, followers: [], problems: null, high_watermark: -1, ...entry };
  }
  showRows();
  const linked = page.query.get("open")?.split(",") ?? [];
  for (const { partition } of rows) if (linked.includes(String(partition))) toggle(partition);
  page.node.append(
    h("h2", {}, "Groups"),
    groupsOf(page, path),
    subjectsOf(page, name),
    h("h2", {}, "Settings"),
    settingsOf(page, path),
  );
}
