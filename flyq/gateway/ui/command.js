// Build the shell command equivalent to the current view.

/** One word for a POSIX shell, whatever is in it. */
export const quoted = (text) => {
  const word = String(text);
  if (/^[\w@%+=:,./-]+$/.test(word)) return word;
  if (!/[\u0000-\u001f\u007f]/.test(word)) return `'${word.replaceAll("'", "'\\''")}'`;
  const escaped = word.replace(/['\\\u0000-\u001f\u007f]/g, (char) => (char === "'" || char === "\\" ? `\\${char}` : `\\x${char.charCodeAt(0).toString(16).padStart(2, "0")}`));
  return `$'${escaped}'`;
};

/** `flyq consume` or `tail` with these options; an option of `true` has no value, one that is empty is left out. */
export function flyq(name, topic, options) {
  const words = Object.entries(options).filter(([, value]) => value !== "" && value !== null && value !== undefined && value !== false);
  const parts = [`flyq ${name}`, quoted(topic), ...words.map(([name, value]) => (value === true ? name : `${name} ${quoted(value)}`))];
  if (location.host !== "localhost:7171" && location.host !== "127.0.0.1:7171") parts.push(`-b ${quoted(location.host)}`);
  return parts.join(" ");
}
