// Numbers, sizes and times as text. A missing value is a dash.

const orDash = (format) => (value) => (value == null ? "–" : format(value));
const grouped = new Intl.NumberFormat("en");
const rounded = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const pad = (value, digits = 2) => String(value).padStart(digits, "0");

function scale(value, units) {
  const [size, name] = units.findLast(([size]) => value >= size) ?? units[0];
  return `${rounded.format(value / size)} ${name}`;
}

const SIZES = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"].map((name, power) => [1024 ** power, name]);
const TIMES = [[1, "µs"], [1e3, "ms"], [1e6, "s"], [60e6, "min"], [3600e6, "h"], [86400e6, "d"]];

export const number = orDash(grouped.format);
export const bytes = orDash((value) => scale(value, SIZES));
export const micros = orDash((value) => scale(value, TIMES));
export const millis = orDash((value) => micros(value * 1000));
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

// In the viewer's time zone.
export function timeOfDay(ms) {
  const date = new Date(ms);
  return `${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
}

export const dateTime = orDash((ms) => {
  const date = new Date(ms);
  // Producers choose the times of their records.
  if (ms < 0 || Number.isNaN(date.getTime())) return String(ms);
  const day = `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
  return `${day} ${timeOfDay(ms)}.${pad(date.getMilliseconds(), 3)}`;
});
