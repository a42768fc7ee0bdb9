// Build the shell command equivalent to the current view.

/** Quote text as a single shell argument. */
export const quoted = (text) => {
  const word = String(text);
  if (/^(?!=)[\w@%+=:,./-]+$/.test(word)) return word; // zsh expands a leading "="
  if (!/[\u0000-\u001f\u007f]/.test(word)) return `'${word.replaceAll("'", "'\\''")}'`;
  const escaped = word.replace(
    /['\\\u0000-\u001f\u007f]/g,
    (char) => (char === "'" || char === "\\" ? `\\${char}` : `\\x${char.charCodeAt(0).toString(16).padStart(2, "0")}`),
  );
  return `$'${escaped}'`;
};

/** Build a command for a topic. An option set to `true` is a flag; empty options are omitted. */
export function flyq(name, topic, options = {}, ...more) {
  const given = Object.entries(options).filter(([, value]) =>
    value !== "" && value !== null && value !== undefined && value !== false
  );
  const flags = [
    ...given.map(([name, value]) => (value === true ? name : `${name} ${quoted(value)}`)),
    ...bootstrapOption(),
  ];
  const operands = [topic, ...more].map(quoted);
  const words = topic.startsWith("-") ? [...flags, "--", ...operands] : [...operands, ...flags];
  return [`flyq ${name}`, ...words].join(" ");
}

/** Build the command that prints the records of a `Search`, in the same order. */
export function searchCommand(topic, { request: { parameters, partition }, isLookup, backwards, wanted }) {
  const given = (name) => parameters.get(name);
  const named = (name, value) => value !== null && `${name}=${value}`;
  const where = (value) => {
    const pattern = parameters.has("prefix") ? `${value}*` : value?.replace(/\*$/, "\\*");
    return value !== null && named(given("field").replace(":", "."), pattern);
  };
  const filters = isLookup ? { "--where": where(given("value")), "--where-hex": where(given("value_hex")) } : {
    "-o": given("from") !== "start" && given("from"),
    "--key": given("key"),
    "--key-hex": given("key_hex"),
    "--header": given("header"),
    "--header-hex": named(given("header")?.split("=")[0], given("header_hex")),
    "--unescape": [given("key"), given("header")?.replace(/^[^=]*=?/, "")].some((text) => /^\s*[[{"]/.test(text)),
    "--value": given("value"),
    "--value-hex": given("value_hex"),
    "--field": given("field"),
  };
  return flyq("consume", topic, {
    "-p": partition,
    ...filters,
    "--order": backwards ? "newest" : "oldest",
    "-n": wanted,
    "--isolation-level": given("isolation_level"),
  });
}

const DEFAULT_HOSTS = ["localhost:7171", "127.0.0.1:7171"];

const bootstrapOption = () => (DEFAULT_HOSTS.includes(location.host) ? [] : [`-b ${quoted(location.host)}`]);

/** Build the command that aborts a transaction, from its percent-encoded ID. The CLI reads `\xNN` as a byte. */
export function abortCommand(encodedId) {
  const id = encodedId.replace(/^-/, "\\x2d").replace(/%([0-9A-F]{2})/g, (_, hex) => {
    const char = String.fromCharCode(parseInt(hex, 16));
    return /[ -[\]-~]/.test(char) ? char : `\\x${hex.toLowerCase()}`;
  });
  return ["flyq admin transactions abort", quoted(id), ...bootstrapOption()].join(" ");
}
