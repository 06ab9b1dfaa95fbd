// Derives a locale's date patterns from what Node.js prints.

/** @typedef {Record<string, string | undefined>} Options */

const DIGITS = [undefined, "numeric", "2-digit"];
const NAMES = [undefined, "narrow", "short", "long"];
const STYLES = [undefined, "short", "medium", "long", "full"];
const CYCLES = ["h12", "h23"];
const DATE_OPTIONS = ["era", "weekday", "year", "month", "day", "dateStyle"];
const TIME_OPTIONS = ["hour", "minute", "second", "timeZoneName", "timeStyle", "hourCycle"];

/** A Sunday at midnight. Its numbers have one digit, which shows their padding. */
const SAMPLE = Date.UTC(2023, 0, 1, 0, 4, 5);
const IN_FIRST_WEEK_OF_2025 = Date.UTC(2024, 11, 31);
const HOUR = 3_600_000;
const series = (/** @type {number} */ length, /** @type {number} */ step) =>
  Array.from({ length }, (_, index) => SAMPLE + index * step);

/** @type {Record<string, number[]>} The times that show each value of a field that is not a plain number. */
const TIMES_BY_FIELD = {
  era: [SAMPLE],
  month: series(12, 31 * 24 * HOUR),
  weekday: series(7, 24 * HOUR),
  hour: series(24, HOUR),
  dayPeriod: series(24, HOUR),
};

/**
 * @param {string} locale
 * @returns {import("../../guest/intl/layout.ts").DateData | undefined}
 */
export function sampleDates(locale) {
  const defaults = new Intl.DateTimeFormat(locale, { hour: "numeric" }).resolvedOptions();
  const { calendar, numberingSystem, hourCycle = "" } = defaults;
  if (calendar !== "gregory" || numberingSystem !== "latn") return undefined;

  const dates = product({ era: [undefined, "short"], weekday: NAMES, year: DIGITS, day: DIGITS })
    .flatMap((date) => product({ month: [...DIGITS, ...NAMES.slice(1)] }, date))
    .filter(({ era, weekday, year, month, day }) => (era ? year : (weekday ?? year ?? month ?? day)));
  const times = product({ hour: DIGITS, minute: DIGITS, second: DIGITS, timeZoneName: [undefined, "short", "long"] })
    .filter(({ hour, minute, second }) => hour ?? minute ?? second)
    .flatMap((time) => (time.hour ? product({ hourCycle: CYCLES }, time) : [time]));
  const styles = product({ dateStyle: STYLES, timeStyle: STYLES })
    .slice(1)
    .flatMap((style) => (style.timeStyle ? product({ hourCycle: CYCLES }, style) : [style]));
  // These are not the sum of a date and a time pattern.
  const irregular = [
    ...times.filter(({ timeZoneName }) => !timeZoneName).flatMap((time) => product({ weekday: NAMES.slice(1) }, time)),
    ...product({ timeZoneName: ["short", "long"] }, { year: "numeric", month: "numeric", day: "numeric" }),
  ];

  /** @type {Map<string, number>} */
  const names = new Map();
  const sample = (/** @type {Options} */ options) => samplePattern(locale, options, names);
  const patterns = [...dates, ...times, ...styles, ...irregular].map((options) => [
    `${key(DATE_OPTIONS, options)};${key(TIME_OPTIONS, options)}`,
    sample(options),
  ]);

  const time = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
  const timePattern = sample(time) ?? "";
  const withTime = dates
    .filter(({ year, month, day }) => year ?? month ?? day)
    .map((date) => [key(DATE_OPTIONS, date), sample({ ...date, ...time })?.replace(timePattern, "{time}")])
    .filter(([, pattern]) => pattern?.includes("{time}"));

  return {
    hourCycle,
    patterns: Object.fromEntries(patterns),
    withTime: Object.fromEntries(withTime),
    names: [...names.keys()].map((list) => JSON.parse(list)),
  };
}

/**
 * Returns `undefined` for a format that a pattern cannot express.
 * @param {string} locale
 * @param {Options} options
 * @param {Map<string, number>} names The index of each list of names, to which this adds.
 */
function samplePattern(locale, options, names) {
  const format = new Intl.DateTimeFormat(locale, { ...options, timeZone: "UTC" });
  // A few patterns of CLDR have the year of the week by mistake, on which `formatToParts` aborts the process.
  if (format.format(IN_FIRST_WEEK_OF_2025).includes("25")) return undefined;

  // V8 replaces narrow spaces in the result of `format`, but in some versions not in the parts.
  const space = format.format(SAMPLE).includes("\u202f") ? "\u202f" : " ";
  const fields = format.formatToParts(SAMPLE).map(({ type, value }, position) => {
    if (type === "literal") return value.replaceAll("\u202f", space);
    if (type === "timeZoneName")
      return `{${type}:${options.timeZoneName === "long" || options.timeStyle === "full" ? 1 : 0}}`;

    const times = TIMES_BY_FIELD[type];
    if (!times) return /^\d+$/.test(value) ? `{${type}:${value.length === 2 ? 2 : 1}}` : undefined;

    const list = JSON.stringify(times.map((time) => format.formatToParts(time)[position]?.value)).replaceAll(
      "\u202f",
      space,
    );
    if (!names.has(list)) names.set(list, names.size);
    return `{${type}#${names.get(list)}}`;
  });
  return fields.includes(undefined) ? undefined : fields.join("");
}

/**
 * @param {string[]} names
 * @param {Options} options
 */
function key(names, options) {
  return names.map((name) => options[name]).join();
}

/**
 * Returns every combination of the options' values, each added to `base`.
 * @param {Record<string, (string | undefined)[]>} values
 * @param {Options} base
 * @returns {Options[]}
 */
function product(values, base = {}) {
  return Object.entries(values).reduce(
    (combinations, [name, choices]) => combinations.flatMap((it) => choices.map((value) => ({ ...it, [name]: value }))),
    [base],
  );
}
