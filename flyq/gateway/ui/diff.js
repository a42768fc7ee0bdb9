// The difference between two texts, line by line.

/** The comparison takes time and memory for each pair of lines. Beyond this, the changed part is shown as replaced. */
const MAX_PAIRS = 4_000_000;

const CONTEXT_LINES = 4;

const marked = (mark, lines) => lines.map((line) => [mark, line]);

/** Return `[mark, line]` for each line of both lists. The mark is "-" for removed, "+" for added, or " ". */
export function diffLines(before, after) {
  const shortest = Math.min(before.length, after.length);
  let [start, end] = [0, 0];
  while (start < shortest && before[start] === after[start]) start += 1;
  while (start + end < shortest && before.at(-1 - end) === after.at(-1 - end)) end += 1;
  const changed = align(before.slice(start, before.length - end), after.slice(start, after.length - end));
  return [...marked(" ", before.slice(0, start)), ...changed, ...marked(" ", before.slice(before.length - end))];
}

/** Divide the result of `diffLines` into `{ isFolded, lines }`. Equal lines that are far from a change are folded. */
export function fold(lines) {
  const isFar = (index) =>
    lines.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).every(([mark]) => mark === " ");
  const parts = [];
  lines.forEach((line, index) => {
    if (parts.at(-1)?.isFolded !== isFar(index)) parts.push({ isFolded: isFar(index), lines: [] });
    parts.at(-1).lines.push(line);
  });
  return parts.map((part) => ({ ...part, isFolded: part.isFolded && part.lines.length > CONTEXT_LINES }));
}

/** Keep a longest common subsequence. `common[i][j]` is its length for the lines from `i` and from `j` on. */
function align(before, after) {
  const lines = [];
  let [i, j] = [0, 0];
  if (before.length * after.length <= MAX_PAIRS) {
    const common = Array.from({ length: before.length + 1 }, () => new Uint16Array(after.length + 1));
    for (let a = before.length - 1; a >= 0; a -= 1) {
      for (let b = after.length - 1; b >= 0; b -= 1) {
        common[a][b] = before[a] === after[b] ? common[a + 1][b + 1] + 1 : Math.max(common[a + 1][b], common[a][b + 1]);
      }
    }
    while (i < before.length && j < after.length) {
      if (before[i] === after[j]) {
        lines.push([" ", before[i]]);
        i += 1;
        j += 1;
      } else if (common[i + 1][j] >= common[i][j + 1]) {
        lines.push(["-", before[i]]);
        i += 1;
      } else {
        lines.push(["+", after[j]]);
        j += 1;
      }
    }
  }
  return [...lines, ...marked("-", before.slice(i)), ...marked("+", after.slice(j))];
}
