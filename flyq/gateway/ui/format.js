// Format numbers, sizes and times.

const integerFormat = new Intl.NumberFormat("en");
const SIZES = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const DAY = 86_400_000;

export const TIME_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** Round to two or three significant digits, or to an integer from 100 on. */
const roundForDisplay = (value) =>
  value >= 100 ? String(Math.round(value)) : String(Number(value.toPrecision(value >= 10 ? 3 : 2)));

export const count = (value) => value === null || value === undefined || value < 0 ? "–" : integerFormat.format(value);

export function bytes(value) {
  if (value === null || value === undefined || value < 0) return "–";
  let unit = 0;
  while (value >= 1000 && unit < SIZES.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${unit ? roundForDisplay(value) : Math.round(value)} ${SIZES[unit]}`;
}

export const bytesPerSecond = (value) => value === null ? "–" : `${bytes(value)}/s`;

export function perSecond(value) {
  if (value === null || value === undefined) return "–";
  if (value >= 10_000) return `${roundForDisplay(value / 1000)}k/s`;
  return `${value >= 100 ? integerFormat.format(Math.round(value)) : roundForDisplay(value)}/s`;
}

/** Format milliseconds as `0.4 ms`, `12 s`, `3 min`, `2 h 5 min` or `4 days`. */
export function duration(ms) {
  if (ms === null || ms === undefined || ms < 0) return "–";
  if (ms < 1000) return `${roundForDisplay(ms)} ms`;
  if (ms < 60_000) return `${roundForDisplay(ms / 1000)} s`;
  if (ms < 3_600_000) return `${Math.round(ms / 60_000)} min`;
  if (ms < 2 * DAY) return `${Math.floor(ms / 3_600_000)} h ${Math.floor(ms / 60_000) % 60} min`;
  return `${Math.floor(ms / DAY)} days`;
}

export const micros = (us) => us === null || us < 0 ? "–" : duration(us / 1000);

const pad2 = (number) => String(number).padStart(2, "0");

/** Format in local time. The date is omitted for today unless `full` is set. */
export function formatTime(ms, { withMillis = false, full = false } = {}) {
  if (ms === null || ms === undefined || ms < 0) return "–";
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return "–";
  const day = `${date.getFullYear()}-${pad2(date.getMonth() + 1)}-${pad2(date.getDate())}`;
  const time = `${pad2(date.getHours())}:${pad2(date.getMinutes())}:${pad2(date.getSeconds())}`;
  const exact = withMillis ? `${time}.${String(date.getMilliseconds()).padStart(3, "0")}` : time;
  return date.toDateString() === new Date().toDateString() && !full ? exact : `${day} ${exact}`;
}

export const plural = (number, singular, pluralForm = `${singular}s`) =>
  `${count(number)} ${number === 1 ? singular : pluralForm}`;

/** Count what a filter has left, as in "3 of 10 topics", or "10 topics" if it has left all. */
export function filtered(shown, total, noun) {
  return shown === total ? plural(total, noun) : `${count(shown)} of ${plural(total, noun)}`;
}
