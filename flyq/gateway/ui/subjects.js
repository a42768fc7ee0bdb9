// Tables of the schema registry's subjects.
import { h, pageUrl } from "./dom.js";
import { count } from "./format.js";

export const FORMATS = { AVRO: "Avro", JSON: "JSON Schema", PROTOBUF: "Protobuf" };

/** Return the topic that a subject is named after, or null. */
export const topicOf = (subject) => /^(.+)-(?:key|value)$/.exec(subject)?.[1] ?? null;

export const SUBJECT_COLUMNS = [
  {
    title: "Subject",
    wraps: true,
    of: (row) => row.subject,
    draw: (name) => h("a", { href: pageUrl(["schemas", name]) }, name),
    by: (row) => row.subject,
  },
  { title: "Format", hideIfNarrow: true, of: (row) => FORMATS[row.type], by: (row) => row.type },
  {
    title: "Versions",
    numeric: true,
    hideIfNarrow: true,
    of: (row) => count(row.versions.length),
    by: (row) => row.versions.length,
  },
  { title: "Latest", numeric: true, of: (row) => row.versions.at(-1), by: (row) => row.versions.at(-1) },
  { title: "Compatibility", wraps: true, of: (row) => row.compatibility, by: (row) => row.compatibility },
];
