// Finds the transitions of a time zone in what Node.js prints.

const START = Date.UTC(1900, 0);
const END = Date.UTC(2100, 0);
const MAX_TIME = 8.64e15;
const SECOND = 1000;
/** No zone has left an offset and returned to it in less time. */
const STEP = 6 * 24 * 3600 * SECOND;

/**
 * @param {string} timeZone
 * @param {string[]} locales
 * @returns {import("../../guest/intl/layout.ts").ZoneData}
 */
export function sampleZone(timeZone, locales) {
  const offsets = new Intl.DateTimeFormat("en-US", { timeZone, timeZoneName: "longOffset", year: "numeric" });
  const names = new Intl.DateTimeFormat("en-US", { timeZone, timeZoneName: "long", year: "numeric" });
  const id = offsets.resolvedOptions().timeZone;
  // The name can change without the offset.
  const stateAt = (/** @type {number} */ time) => (offsets.format(time) + names.format(time)).replace(/\d{4}, /g, " ");

  const starts = id === "UTC" ? [START] : findChanges(stateAt);
  const states = starts.map(stateAt);
  const examples = new Map(states.map((state, index) => [state, starts[index] ?? 0]));
  const distinct = [...examples.keys()];

  return {
    id,
    range: id === "UTC" ? [-MAX_TIME, MAX_TIME] : [START, END],
    periods: states.map((state, index) => [starts[index] ?? 0, parseOffset(state), distinct.indexOf(state)]),
    names: Object.fromEntries(locales.map((locale) => [locale, sampleNames(locale, timeZone, [...examples.values()])])),
  };
}

/**
 * Returns `START`, and each later second at which the state changes.
 * @param {(time: number) => string} stateAt
 */
function findChanges(stateAt) {
  const changes = [START];
  let state = stateAt(START);
  for (let low = START; low < END;) {
    let high = low + STEP;
    if (stateAt(high) !== state) {
      while (high - low > SECOND) {
        const middle = low + Math.floor((high - low) / 2 / SECOND) * SECOND;
        if (stateAt(middle) === state) low = middle;
        else high = middle;
      }
      changes.push(high);
      state = stateAt(high);
    }
    low = high;
  }
  return changes;
}

/** @param {string} text Contains an offset such as `GMT-03:30`, or `GMT` alone. */
function parseOffset(text) {
  const [, sign, hours = 0, minutes = 0, seconds = 0] = /GMT(?:([+-])(\d+):(\d+)(?::(\d+))?)?/.exec(text) ?? [];
  return (sign === "-" ? -SECOND : SECOND) * (Number(hours) * 3600 + Number(minutes) * 60 + Number(seconds));
}

/**
 * @param {string} locale
 * @param {string} timeZone
 * @param {number[]} times
 * @returns {[string, string][]}
 */
function sampleNames(locale, timeZone, times) {
  const short = new Intl.DateTimeFormat(locale, { timeZone, timeZoneName: "short", hour: "numeric" });
  const long = new Intl.DateTimeFormat(locale, { timeZone, timeZoneName: "long", hour: "numeric" });
  const name = (/** @type {Intl.DateTimeFormat} */ format, /** @type {number} */ time) =>
    format.formatToParts(time).find(({ type }) => type === "timeZoneName")?.value ?? "";
  return times.map((time) => [name(short, time), name(long, time)]);
}
