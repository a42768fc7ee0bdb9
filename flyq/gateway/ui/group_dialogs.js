// The dialogs that pause, resume and move a group, or cancel a job. Each takes the page's `GroupActions`.
import { field, openAction } from "./action.js";
import { flyq } from "./command.js";
import { h, quiet } from "./dom.js";
import { count, formatTime, plural, TIME_ZONE } from "./format.js";
import { get, post } from "./live.js";
import { recordSummary } from "./record.js";
import { state } from "./status.js";

const MINUTE_MS = 60_000;
const DURATIONS = [["Until resumed", 0], ["5 minutes", 5], ["20 minutes", 20], ["1 hour", 60], ["8 hours", 480]];
/** A fenced member that does not respond is removed only when its session expires. */
const FENCE_TIMEOUT_MS = 90_000;
const MAX_LISTED_MOVES = 200;
const SELF_ASSIGNED = "Consumers that assign partitions themselves, or store offsets elsewhere, are not affected.";

const paragraph = (...text) => h("p", {}, text);
const select = (name, labels) => h("select", { name }, labels.map((label) => h("option", {}, label)));
const partitionName = (row) => `${row.topic}-${row.partition}`;

/** The page shows offsets with commas, so a copied one has them. */
function parseOffset(text) {
  const digits = text.trim().replaceAll(",", "");
  if (!/^\d{1,15}$/.test(digits)) throw new Error("An offset is a whole number.");
  return Number(digits);
}

/** Offer all of `rows`, each topic and each partition. `chosen()` returns the label, and any topic and partition. */
function scopeField(rows, allLabel) {
  const topics = [...new Set(rows.map((row) => row.topic))];
  const choices = [
    ...(allLabel ? [{ label: allLabel }] : []),
    ...topics.map((topic) => ({ label: `all of ${topic}`, topic })),
    ...rows.map(({ topic, partition }) => ({ label: partitionName({ topic, partition }), topic, partition })),
  ];
  const control = select("scope", choices.map((choice) => choice.label));
  return { node: field("Partitions", control), chosen: () => choices[control.selectedIndex] };
}

const topicsOf = ({ topic, partition }) => (topic ? { [topic]: partition === undefined ? [] : [partition] } : {});

const commandOf = (verb, { group }, { topic, partition }, options) => (reason) =>
  flyq(
    `admin groups ${verb}`,
    group.group,
    { "-p": partition, ...options, "--reason": reason },
    ...[topic ?? []].flat(),
  );

export function pause(actions) {
  const { page, path, group } = actions;
  const scope = scopeField(actions.partitions, "the whole group");
  const length = select("duration", DURATIONS.map(([label]) => label));
  async function preview() {
    const [chosen, [label, minutes]] = [scope.chosen(), DURATIONS[length.selectedIndex]];
    const body = { topics: topicsOf(chosen), duration_ms: minutes * MINUTE_MS };
    await post(`${path}/pause`, { ...body, reason: "preview", dry_run: true });
    return {
      effect: [
        paragraph(
          `This pauses ${chosen.label} ${minutes ? `for ${label}` : "until someone resumes it"}. `,
          `${group.queue ? "Workers" : "Members"} finish what they have begun, and stay connected.`,
        ),
        !group.queue && quiet(SELF_ASSIGNED),
      ],
      command: commandOf("pause", actions, chosen, { "--for": minutes ? `${minutes}m` : null }),
      send: async (reason) => {
        const stored = await post(`${path}/pause`, { ...body, reason });
        return stored.state === "paused" ? "Paused." : "Pausing. The page says when the last handler has ended.";
      },
    };
  }
  openAction(page, {
    title: `Pause ${group.group}`,
    verb: "Pause",
    fields: [scope.node, field("For", length)],
    preview,
  });
}

export function resume(actions) {
  const { page, path, group } = actions;
  const scope = scopeField(actions.partitions, "the whole group");
  async function preview() {
    const chosen = scope.chosen();
    const body = { topics: topicsOf(chosen) };
    const { changed } = await post(`${path}/resume`, { ...body, dry_run: true });
    if (!changed) return { effect: paragraph(`Nothing is paused in ${chosen.label}.`) };
    return {
      effect: [
        paragraph(`This resumes ${chosen.label}, from the committed offsets. The pauses are:`),
        h("ul", {}, (actions.group.pauses ?? []).map((each) => h("li", {}, `${each.scope}: ${each.reason}`))),
      ],
      command: commandOf("resume", actions, chosen, {}),
      send: async (reason) => {
        const result = await post(`${path}/resume`, { ...body, reason });
        return result.changed ? "Resumed." : "It had already been resumed.";
      },
    };
  }
  openAction(page, { title: `Resume ${group.group}`, verb: "Resume", fields: [scope.node], preview });
}

function fenceField({ queue }) {
  const box = h("input", { type: "checkbox", name: "fence" });
  const label = queue ? "Do not wait for jobs that hang" : "Remove members that hang";
  return { node: h("label", { class: "check" }, box, label), box };
}

function changeText({ before, offset }) {
  if (before === null) return "starts there";
  if (offset === before) return "no change";
  return offset < before ? `goes back ${count(before - offset)}` : state("warn", `skips ${count(offset - before)}`);
}

function movesTable(moves) {
  const line = (tag, cells) => h("tr", {}, cells.map((cell, index) => h(tag, { class: index ? "num" : null }, cell)));
  const rows = moves.slice(0, MAX_LISTED_MOVES)
    .map((move) => line("td", [partitionName(move), count(move.before), count(move.offset), changeText(move)]));
  const total = (sign) =>
    moves.reduce((sum, it) => sum + Math.max(0, sign * (it.offset - (it.before ?? it.offset))), 0);
  return [
    paragraph(
      `In ${plural(moves.length, "partition")}: back by ${plural(total(-1), "offset")}, forward by ${count(total(1))}.`,
    ),
    h(
      "div",
      { class: "moves", tabIndex: 0, role: "group", "aria-label": "Offsets" },
      h("table", {}, h("thead", {}, line("th", ["Partition", "From", "To", "Change"])), h("tbody", {}, rows)),
    ),
    moves.length > rows.length && quiet(`The first ${rows.length} are shown.`),
  ];
}

/** Return the function that sets exactly these offsets. */
const resetTo = (path, offsets, fence) => async (reason) => {
  const body = { offsets, reason, fence, ...(fence && { timeout_ms: FENCE_TIMEOUT_MS }) };
  return [paragraph("The offsets are stored."), movesTable((await post(`${path}/reset`, body)).offsets)];
};

/** Offer the kinds of position. `chosen()` returns the `to` of a reset, or nothing while its value is missing. */
function positionFields() {
  const input = (label, props) => field(label, h("input", { autocomplete: "off", ...props }));
  const kinds = [
    { label: "Some time ago", field: input("How long, as 90m or 2d", { name: "age" }), to: (text) => text },
    { label: "An offset", field: input("Offset", { name: "offset", inputMode: "numeric" }), to: parseOffset },
    { label: "The earliest record", to: () => "earliest" },
    { label: "The end of the log", to: () => "latest" },
    {
      label: "A time",
      field: input(`Time in ${TIME_ZONE}`, { name: "time", type: "datetime-local", step: 1 }),
      to: (text) => new Date(text).toISOString(),
    },
  ];
  const control = select("target", kinds.map((kind) => kind.label));
  const showField = () =>
    kinds.forEach((kind, index) => kind.field?.toggleAttribute("hidden", index !== control.selectedIndex));
  control.addEventListener("input", showField);
  showField();
  function chosen() {
    const kind = kinds[control.selectedIndex];
    const text = kind.field?.control.value.trim();
    return text === "" ? undefined : kind.to(text);
  }
  return { nodes: [field("To", control), kinds.map((kind) => kind.field)], chosen };
}

function positionOption(to, timeMs) {
  if (timeMs !== undefined) return { "--to-datetime": new Date(timeMs).toISOString() };
  return typeof to === "number" ? { "--to-offset": to } : { [`--to-${to}`]: true };
}

export function rewind(actions) {
  const { page, path, group, partitions } = actions;
  const isComplete = partitions.length === group.offsets.length && !group.uncommitted;
  const scope = scopeField(partitions, isComplete && "all partitions");
  const [position, fence] = [positionFields(), fenceField(group)];
  async function preview() {
    const [chosen, to] = [scope.chosen(), position.chosen()];
    if (to === undefined) return { effect: quiet("Say where the group should continue.") };
    const rows = partitions.filter(({ topic, partition }) =>
      topic === (chosen.topic ?? topic) && partition === (chosen.partition ?? partition)
    );
    const forward = to === "latest";
    const asked = rows.map(({ topic, partition }) => ({ topic, partition, to, forward }));
    const { offsets } = await post(`${path}/reset`, { offsets: asked, dry_run: true });
    const timeMs = offsets[0].time_ms;
    const exact = offsets.map(({ topic, partition, offset }) => ({ topic, partition, to: offset, forward }));
    const options = { ...positionOption(to, timeMs), "--fence": fence.box.checked };
    return {
      effect: [
        timeMs !== undefined &&
        paragraph(`The group continues from ${formatTime(timeMs, { full: true })} ${TIME_ZONE}.`),
        movesTable(offsets),
        quiet(group.queue ? "Every job from the new offset on runs, also a finished one." : SELF_ASSIGNED),
      ],
      command: commandOf("reset-offsets", actions, chosen, options),
      send: resetTo(path, exact, fence.box.checked),
    };
  }
  const fields = [scope.node, position.nodes, fence.node];
  openAction(page, { title: `Rewind ${group.group}`, verb: "Set offsets", fields, preview });
}

/** Fetch the first record from an offset on, or nothing. */
async function recordFrom({ topic, partition, offset }) {
  const query = new URLSearchParams({ partition, from: offset, limit: 1, dead_letters: 1 });
  return (await get(`/v1/topics/${encodeURIComponent(topic)}/records?${query}`)).records[0];
}

export function skip(actions, row) {
  const { page, path, group } = actions;
  const fence = fenceField(group);
  async function preview() {
    const record = await recordFrom(row);
    if (!record) return { effect: paragraph(`${partitionName(row)} has no unread record that can be shown.`) };
    const offsets = [{ topic: row.topic, partition: row.partition, to: record.offset + 1, forward: true }];
    await post(`${path}/reset`, { offsets, dry_run: true });
    const options = { "--shift-by": record.offset + 1 - row.offset, "--fence": fence.box.checked };
    return {
      effect: [
        paragraph(
          "This is the first record that the group has not committed. The group will continue after it, " +
            "and repeat any later ones that it has already handled.",
        ),
        recordSummary(record),
        paragraph(
          "Compare it with the application's log. A Kafka client may have committed the record that it is stuck on, " +
            "and this would then be the next one.",
        ),
      ],
      command: commandOf("reset-offsets", actions, row, options),
      send: resetTo(path, offsets, fence.box.checked),
    };
  }
  openAction(page, { title: `Skip a record in ${group.group}`, verb: "Skip", fields: [fence.node], preview });
}

/** Without `job`, the user names one. */
export function cancel(actions, job = null) {
  const { page, path, group, partitions } = actions;
  const where = select("partition", partitions.map(partitionName));
  const offset = h("input", { name: "offset", inputMode: "numeric", autocomplete: "off" });
  async function preview() {
    if (!job && !offset.value) return { effect: quiet("Enter the job's offset.") };
    const { topic, partition } = job ?? partitions[where.selectedIndex];
    const body = { topic, partition, offset: job?.offset ?? parseOffset(offset.value) };
    const { text } = await post(`${path}/cancel`, { ...body, dry_run: true });
    const record = await recordFrom(body);
    return {
      effect: [paragraph(`This job ${text}.`), record?.offset === body.offset && recordSummary(record)],
      command: (reason) =>
        flyq("admin groups cancel", group.group, { "--reason": reason }, topic, `${partition}:${body.offset}`),
      send: async (reason) => `The job was ${(await post(`${path}/cancel`, { ...body, reason })).text}.`,
    };
  }
  const fields = job ? [] : [field("Partition", where), field("Offset", offset)];
  openAction(page, { title: `Cancel a job of ${group.group}`, verb: "Cancel the job", fields, preview });
}
