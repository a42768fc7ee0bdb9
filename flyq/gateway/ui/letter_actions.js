// The dialogs that replay, edit or discard dead letters. Each previews with a dry run of the request that it sends.
import { field, isAllowed, openAction } from "./action.js";
import { asJson, asText, toBytes } from "./bytes.js";
import { flyq } from "./command.js";
import { diffLines } from "./diff.js";
import { h, quiet } from "./dom.js";
import { count, plural } from "./format.js";
import { post } from "./live.js";
import { loadRecord } from "./record.js";

const GROUP = "flyq-dead-letters";
const MAX_NAMED_IDS = 5;
const LINE_TAGS = { "+": "ins", "-": "del" };
/** A text area changes carriage returns, and a command cannot contain a NUL. */
const UNEDITABLE = /[\u0000\r]/;

/** Return whether the user may discard the topic's letters. */
export const mayDiscard = (topic) =>
  isAllowed([["read", "topic", topic], ["read", "group", GROUP], ["write", "transactional_id", `${GROUP}.${topic}`]]);

/** Return whether a user who may discard letters may also replay them to this topic. */
export const mayReplayTo = (source) => isAllowed([["write", "topic", encodeURIComponent(source)]]);

/** List the first few IDs. */
export const someIds = (ids) =>
  ids.slice(0, MAX_NAMED_IDS).join(", ") +
  (ids.length > MAX_NAMED_IDS ? ` and ${count(ids.length - MAX_NAMED_IDS)} more` : "");

/** Send a request, and again for the letters that the broker had no time for. Return the sum of the responses. */
async function settle(topic, request) {
  const path = `/v1/dead-letters/${encodeURIComponent(topic)}/settle`;
  const total = await post(path, request);
  for (let part = total; part.remaining.length;) {
    part = await post(path, { ...request, ids: part.remaining });
    total.records += part.records;
    for (const name of ["settled", "already_settled", "missing", "refused"]) total[name].push(...part[name]);
  }
  return total;
}

/** Say which of the requested letters are not settled, and why. */
function exceptions({ already_settled: settled, missing, refused, receipts }) {
  const earlier = receipts.find((receipt) => receipt.ids.some((id) => settled.includes(id)));
  return [
    settled.length > 0 &&
    quiet(`Already settled: ${someIds(settled)}.`, earlier && ` The last change was by ${earlier.user}.`),
    missing.length > 0 && quiet(`No longer in the topic: ${someIds(missing)}.`),
    refused.map(({ ids, reason }) =>
      h("p", { class: "notice bad" }, `Not replayed: ${someIds(ids)}, because ${reason}.`)
    ),
  ];
}

const groupList = (counts) =>
  Object.entries(counts).map(([group, records]) => `${group} (${plural(records, "record")})`).join(", ");

function audience({ failed_groups: failed, other_groups: others, kafka_groups: kafka }, groups) {
  const othersText = groups === "failed"
    ? `FlyQ's handlers in these groups skip them: ${groupList(others)}. Consumer loops still receive them.`
    : `These groups did not fail, and handle them again: ${groupList(others)}.`;
  return [
    groupList(failed) && h("p", {}, `These groups retry them: ${groupList(failed)}.`),
    groupList(others) && h("p", {}, othersText),
    groups === "failed" && kafka.length > 0 &&
    h(
      "p",
      { class: "notice bad" },
      `Kafka clients cannot skip a replay, so these groups handle it: ${kafka.join(", ")}.`,
    ),
  ];
}

function amount({ settled, records }, action) {
  const isMerged = action === "replay" && records !== settled.length;
  return plural(settled.length, "letter") + (isMerged ? ` as ${plural(records, "record")}` : "");
}

/** Preview a request. Only the letters that the preview counts are sent. */
async function plan(topic, request, options, change = null) {
  const { action } = request;
  const preview = await settle(topic, { ...request, dry_run: true });
  const counted = new Set(preview.settled);
  const ids = request.ids.filter((id) => counted.has(id));
  const others = counted.size - ids.length;
  const [future, past] = action === "replay" ? ["replays", "Replayed"] : ["discards", "Discarded"];
  const effect = [
    change,
    h("p", {}, `This ${future} ${amount(preview, action)}${ids.length ? `: ${someIds(preview.settled)}` : ""}.`),
    others > 0 && quiet(`That includes ${plural(others, "other letter")} of the same records.`),
    action === "replay" ? audience(preview, request.groups) : quiet("No handler will receive them."),
    exceptions(preview),
  ];
  if (!ids.length) return { effect };
  const send = async (reason) => {
    const result = await settle(topic, { ...request, ids, reason });
    return [h("p", {}, `${past} ${amount(result, action)}.`), exceptions(result)];
  };
  const command = (reason) => flyq(`dead-letters ${action}`, topic, { ...options, "--reason": reason }, ...ids);
  return { effect, command, send };
}

function groupChoice(namesGroups) {
  return h(
    "select",
    { name: "groups" },
    h("option", { value: "failed", selected: namesGroups }, "Only the groups that failed"),
    h("option", { value: "all", selected: !namesGroups }, "All groups of the topic"),
  );
}

const groupOptions = (groups) => ({ "--only-failed-groups": groups === "failed", "--all-groups": groups === "all" });

/** `selection` has the `topic`, the `ids`, whether the letters `namesGroups`, and the dialog's `onClose`. */
export function openDiscard(page, { topic, ids, onClose }) {
  const preview = () => plan(topic, { action: "discard", ids }, {});
  openAction(page, { title: `Discard ${plural(ids.length, "letter")}`, verb: "Discard", preview, onClose });
}

export function openReplay(page, { topic, ids, namesGroups, onClose }) {
  const choice = groupChoice(namesGroups);
  openAction(page, {
    title: `Replay ${plural(ids.length, "letter")}`,
    verb: "Replay",
    fields: [field("Handled by", choice)],
    preview: () => plan(topic, { action: "replay", ids, groups: choice.value }, groupOptions(choice.value)),
    onClose,
  });
}

/** Return a record's whole value as text that can be edited without changing the rest of it, or throw. */
function editableText({ value, cut, decoded }) {
  const refuse = (why) => {
    throw new Error(`This value cannot be edited here, because ${why}.`);
  };
  if (value === null) refuse("the letter has none");
  if (cut?.value || decoded?.value?.cut) refuse("it is too large");
  if (decoded?.value?.error) refuse(`it was not decoded: ${decoded.value.error}`);
  if (decoded?.value) return asJson(toBytes(decoded.value.json)) ?? decoded.value.json;
  const text = typeof value === "string" ? value : asText(toBytes(value));
  if (text === null || UNEDITABLE.test(text)) refuse("it is not plain text; use --value-file on the command line");
  return text;
}

function changedLines(before, after) {
  const lines = diffLines(before.split("\n"), after.split("\n")).filter(([mark]) => mark !== " ");
  return h("pre", { class: "content diff" }, lines.map(([mark, line]) => h(LINE_TAGS[mark], {}, `${mark} ${line}`)));
}

/** The value stays text throughout, because JavaScript would round its large numbers. */
export function openEdit(page, { topic, ids, namesGroups, onClose }) {
  const choice = groupChoice(namesGroups);
  const editor = h("textarea", { name: "value", rows: 10, readOnly: true, autocapitalize: "off" });
  editor.spellcheck = false;
  let original = null;
  const preview = async () => {
    if (original === null) {
      const text = editableText(await loadRecord(topic, ...ids[0].split(":").map(Number)));
      if (original === null) Object.assign(editor, { value: original = text, readOnly: false });
    }
    const [value, groups] = [editor.value, choice.value];
    if (value === original) return { effect: quiet("Change the value. The record keeps its key and headers.") };
    const options = { ...groupOptions(groups), "--value": value, "--value-file": value === "" && "/dev/null" };
    return plan(topic, { action: "replay", ids, groups, value }, options, changedLines(original, value));
  };
  const fields = [h("label", { class: "editor" }, "Value", editor), field("Handled by", choice)];
  openAction(page, { title: `Edit and replay ${ids[0]}`, verb: "Replay", fields, preview, onClose });
}
