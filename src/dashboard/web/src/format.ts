/** Conversions between numbers and text. */

const BINARY_SUFFIXES = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
const DECIMAL_SUFFIXES = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];

const COUNT = new Intl.NumberFormat("en");
const SIGNIFICANT = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** Parses a Kubernetes quantity. A missing or malformed one is 0. */
export function parseQuantity(quantity = ""): number {
  const [, number, suffix = ""] = /^([+-]?[\d.]+(?:[eE][+-]?\d+)?)([KMGTPE]i|[numkMGTPE])?$/.exec(quantity) ?? [];
  const scale = suffix.endsWith("i")
    ? 1024 ** BINARY_SUFFIXES.indexOf(suffix)
    : 1000 ** (DECIMAL_SUFFIXES.indexOf(suffix) - 3);
  return Number(number) * scale || 0;
}

export function formatCount(count: number): string {
  return COUNT.format(count);
}

export function formatNumber(value: number): string {
  return SIGNIFICANT.format(value);
}

export function formatBytes(bytes: number): string {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), BINARY_SUFFIXES.length - 1);
  return `${formatNumber(bytes / 1024 ** power)} ${BINARY_SUFFIXES[power]}B`;
}

export function formatCores(cores: number): string {
  return cores >= 1 || cores === 0 ? formatNumber(cores) : `${formatNumber(Math.round(cores * 1e5) / 100)}m`;
}

export function formatSeconds(seconds: number): string {
  if (seconds >= 1 || seconds === 0) return `${formatNumber(seconds)} s`;
  return seconds >= 1e-3 ? `${formatNumber(seconds * 1e3)} ms` : `${formatNumber(seconds * 1e6)} µs`;
}

/** Formats the time since `timestamp` in one unit. `now` is in milliseconds. */
export function formatAge(timestamp: string, now: number): string {
  const seconds = Math.max((now - Date.parse(timestamp)) / 1000, 0);
  if (seconds < 120) return `${Math.floor(seconds)}s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)}m`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)}h` : `${Math.floor(seconds / 86_400)}d`;
}
