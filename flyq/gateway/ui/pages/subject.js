// One version of a subject's schema, and its difference from another.
import { asJson, toBytes } from "../bytes.js";
import { diffLines, fold } from "../diff.js";
import { h, pageUrl, quiet, setChildren } from "../dom.js";
import { plural } from "../format.js";
import { get } from "../live.js";
import { hidden } from "../session.js";
import { errorNotice, notice } from "../status.js";
import { FORMATS, topicOf } from "../subjects.js";

const LINE_TAGS = { "-": "del", "+": "ins", " ": "span" };

/** Return a version's lines. Avro and JSON schemas are indented alike, so that their formatting is no difference. */
function linesOf({ schema, references = [] }) {
  const text = asJson(toBytes(schema)) ?? schema.trimEnd();
  return [
    ...references.map(({ name, subject, version }) => `// ${name} is version ${version} of ${subject}`),
    ...text.split(/\r?\n/),
  ];
}

function description({ version, id, schemaType = "AVRO", deleted, references = [] }) {
  const link = (target) =>
    h("a", { href: pageUrl(["schemas", target.subject], { version: target.version }) }, target.subject);
  const links = references.map((target, index) => [index ? ", " : " It refers to ", link(target)]);
  return [
    `Version ${version} has the ID ${id} and the format ${FORMATS[schemaType]}.`,
    deleted && " It is deleted.",
    links,
    links.length > 0 && ".",
  ];
}

function drawPart({ isFolded, lines }) {
  const drawn = lines.map(([mark, line]) => h(LINE_TAGS[mark], {}, `${mark} ${line}`));
  return isFolded ? h("details", {}, h("summary", {}, plural(lines.length, "equal line")), drawn) : drawn;
}

/** A subject can be named like a topic that does not exist, so the link appears only once the topic is found. */
function topicLink(topic) {
  const link = h("a", { class: "button", href: pageUrl(["topics", topic]), hidden: true }, "Topic");
  get(`/v1/topics/${encodeURIComponent(topic)}`).then(
    () => false,
    (error) => !error.isTransient || error.status === 404,
  )
    .then((isAbsent) => {
      link.hidden = isAbsent;
    });
  return link;
}

function comparison(shown, other) {
  if (!other) {
    return [quiet(description(shown)), h("pre", { class: "content" }, linesOf(shown).join("\n"))];
  }
  const lines = diffLines(linesOf(other), linesOf(shown));
  const total = (wanted) => lines.filter(([mark]) => mark === wanted).length;
  return [
    quiet(
      description(shown),
      ` Compared with version ${other.version}, it adds ${plural(total("+"), "line")} and removes ${total("-")}.`,
    ),
    h("pre", { class: "content diff" }, fold(lines).map(drawPart)),
  ];
}

export default function subject(page) {
  const name = page.path[1];
  const topic = topicOf(name);
  page.head(name, {
    back: ["#/schemas", "Schemas"],
    actions: [topic && topicLink(topic)],
  });
  const choice = () =>
    h("select", {
      on: {
        change: () => {
          page.remember({ version: version.value, against: against.value });
          draw();
        },
      },
    });
  const [version, against, content] = [choice(), choice(), h("div", { class: "schema" })];
  const form = h(
    "div",
    { class: "form", hidden: true },
    h("label", {}, "Version", version),
    h("label", {}, "Compared with", against),
  );
  // A record can use a deleted version.
  const load = (number) =>
    number &&
    page.load(() =>
      get(`/registry/subjects/${encodeURIComponent(name)}/versions/${encodeURIComponent(number)}?deleted=true`)
    );
  const selection = () => [version.value, against.value];
  let drawn = null;
  /** This runs with each update, because a version can be deleted, and its number used again. */
  async function draw() {
    const numbers = selection();
    const found = await Promise.all(numbers.map(load)).catch((error) => error);
    const text = found instanceof Error ? found.message : JSON.stringify(found);
    if (numbers.join() !== selection().join() || text === drawn) return;
    drawn = text;
    content.replaceChildren(h("div", {}, found instanceof Error ? errorNotice(found) : comparison(...found)));
  }

  /** Offer the versions, and that of the link. The selection stays when a new one is registered. */
  function offer(select, numbers, selected) {
    const values = [...new Set([...numbers.map(String), selected])];
    select.replaceChildren(
      ...values.map((value) => h("option", { value, selected: value === selected }, value || "nothing")),
    );
  }

  let offered = null;
  page.node.append(form, content);
  page.follow({
    [`/v1/subjects?prefix=${encodeURIComponent(name)}`]: (response) => {
      const row = response.subjects.find((entry) => entry.subject === name);
      const versions = row?.versions.toReversed() ?? [];
      setChildren(page.sub, row && `${plural(versions.length, "version")} · compatibility ${row.compatibility}`);
      const selected = page.query.get("version") || version.value || String(versions[0] ?? "");
      form.hidden = !selected;
      if (!selected) {
        setChildren(content, notice(`This subject has no versions${hidden.size ? ", or you may not see them" : ""}.`));
        return;
      }
      if (offered !== versions.join()) {
        offered = versions.join();
        offer(version, versions, selected);
        offer(against, ["", ...versions], page.query.get("against") ?? "");
      }
      draw();
    },
  }, 5);
}
