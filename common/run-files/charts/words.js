// Formats numbers, times and states. Pure functions.

const grouped = new Intl.NumberFormat("en");

export const whole = (number) => grouped.format(number);

export function short(number) {
  if (number === null || number === undefined || !Number.isFinite(number)) return "–";
  const size = Math.abs(number);
  if (size === 0) return "0";
  if (size >= 10000) return grouped.format(Math.round(number));
  if (size >= 1000) return grouped.format(Math.round(number * 10) / 10);
  if (size < 0.001) return number.toExponential(2);
  return String(Number(number.toPrecision(4)));
}

export const percent = (ratio) => `${Number((ratio * 100).toPrecision(ratio < 0.1 ? 2 : 3))} %`;

export function span(total) {
  if (total < 1) return `${Math.round(total * 1000)} ms`;
  if (total < 10) return `${total.toFixed(2)} s`;
  const s = Math.round(total);
  if (s < 60) return `${s} s`;
  const [m, h, d] = [Math.floor(s / 60), Math.floor(s / 3600), Math.floor(s / 86400)];
  if (h < 1) return `${m} min ${s % 60} s`;
  if (d < 1) return `${h} h ${m % 60} min`;
  return `${d} d ${h % 24} h`;
}

/** Formats a duration like `span`, without a second unit of zero. */
export const roundSpan = (total) => (total < 60 ? `${total} s` : span(total).replace(/ 0 (s|min|h)$/, ""));

/** Says how long ago something was, to the minute. */
export const ago = (milliseconds) => (milliseconds < 60000 ? "a moment ago" : `${roundSpan(Math.floor(milliseconds / 60000) * 60)} ago`);

export const counted = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;

export function bytes(n) {
  for (const [size, unit] of [[1e9, "GB"], [1e6, "MB"], [1e3, "kB"]]) {
    if (n >= size) return `${(n / size).toFixed(1)} ${unit}`;
  }
  return `${n} B`;
}

/** Formats the multiply-accumulate operations of an encoder. */
export function macs(n) {
  if (n >= 1e9) return `${(n / 1e9).toFixed(1)} G MACs`;
  return `${(n / 1e6).toFixed(n < 1e7 ? 1 : 0)} M MACs`;
}

/** Splits a verdict into its statement, its details and its hint. */
export const clauses = (text) => text.split("; ");

const clock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const dayAndClock = new Intl.DateTimeFormat("en-GB", { weekday: "short", day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });

export function moment(milliseconds) {
  const date = new Date(milliseconds);
  return date.toDateString() === new Date().toDateString() ? clock.format(date) : dayAndClock.format(date);
}

export const day = (milliseconds) => dayAndClock.format(new Date(milliseconds));

export function ranges(numbers) {
  const parts = [];
  for (const n of numbers) {
    const last = parts.at(-1);
    if (last && last[1] + 1 === n) last[1] = n;
    else parts.push([n, n]);
  }
  return parts.map(([from, to]) => (from === to ? `${from}` : `${from}–${to}`)).join(", ");
}

export const mood = (phase) => ({ training: "good", finished: "good", failed: "bad", gathering: "warn", regrouping: "warn", forming: "warn", recovering: "warn", draining: "warn" })[phase] ?? "idle";

export const isOver = (phase) => ["finished", "stopped", "failed"].includes(phase);

const HEALTH = {
  good: ["training"],
  warn: ["waiting_for_data", "starting", "draining", "checking_data", "leaving"],
  bad: ["connection_lost", "cut_off", "set_aside", "cannot_train", "cannot_take_part"],
};

/** Returns the CSS class of a machine. */
export const health = (machine) => Object.keys(HEALTH).find((name) => HEALTH[name].includes(machine.activity)) ?? "idle";

export const capital = (text) => (/^(m2t |k-NN|mIoU)/.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1));

/** Returns the title of a measure: "Feature spread" for feature_spread. */
export const titleOf = (name) => capital(name.replaceAll("_", " "));
