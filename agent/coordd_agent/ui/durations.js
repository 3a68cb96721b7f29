// Durations in the form that `coordctl` accepts (`coordd_cli/core/parsing/values.py`). The HTTP API has neither days nor plain seconds.

const UNITS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const PART = /(\d+(?:\.\d+)?)(ms|s|m|h|d)/g;

/** Return the milliseconds of "500ms", "1.5m", "1d12h" or a number of seconds, or NaN. */
export function milliseconds(text) {
  const duration = text.trim().replace(/^[\d.]+$/, "$&s");
  if (!duration || duration.replace(PART, "")) return NaN;
  return Math.round([...duration.matchAll(PART)].reduce((sum, [, number, unit]) => sum + number * UNITS[unit], 0));
}
