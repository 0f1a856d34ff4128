// Numbers, times and names as people read them.

function scaled(value, units, step = 1000) {
  let unit = 0;
  while (value >= 999.5 && unit + 1 < units.length) [value, unit] = [value / step, unit + 1];
  const digits =
    unit === 0 && value >= 10 ? Math.round(value) : Number(value.toPrecision(value < 1 ? 2 : 3));
  return `${digits}${units[unit]}`;
}

export const count = (value) => value.toLocaleString("en-US");
export const rate = (value) => scaled(value, ["", "k", "M", "G", "T"]);
export const bytes = (value) => scaled(value, [" B", " KiB", " MiB", " GiB", " TiB", " PiB"], 1024);
export const latency = (us) =>
  us === null || us === undefined ? "–" : scaled(us * 1000, [" ns", " µs", " ms", " s"]);
export const percent = (part, whole) => (whole ? `${((100 * part) / whole).toFixed(1)}%` : "–");
export const of = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
export const date = (ms) => `${new Date(ms).toISOString().slice(0, 16).replace("T", " ")} UTC`;

export function duration(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800
    ? `${Math.round(seconds / 3600)} h`
    : `${Math.round(seconds / 86400)} days`;
}

/** The first names of a list. The others are counted. */
export function listed(names) {
  const more = names.length > 4 ? ` and ${names.length - 4} more` : "";
  return names.slice(0, 4).join(", ") + more;
}

/** A user's text with escapes for the characters that are invisible or turn the text around. */
export function visible(text) {
  return text.replace(
    /[\p{Cc}\p{Cf}\u2028\u2029]/gu,
    (c) => `\\u{${c.codePointAt(0).toString(16)}}`,
  );
}
