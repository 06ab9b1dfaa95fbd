// The locale data in an app's image. The engine has no ICU, so `builder/intl` samples that of Node.js for the locales,
// time zones and currencies that the app's code names. `/coracle/intl.json` lists the files `/coracle/intl/KIND/NAME`.

export interface LocaleData {
  dates: DateData;
  numbers: NumberData;
  collation: CollationData;
  zone: ZoneData;
}

/** The options that select a date pattern, in the order in which their values make up its key. */
export type DateKey = [era: Style, weekday: Style, year: Style, month: Style, day: Style, dateStyle: Style];
export type TimeKey = [hour: Style, minute: Style, second: Style, zoneName: Style, timeStyle: Style, hourCycle: Style];
type Style = string | undefined;

/**
 * A pattern is text with fields. `{day:2}` is a number with at least two digits, `{month#3}` is an element of
 * `names[3]`, and `{timeZoneName:0}` is the short name of the zone, or with 1 the long one.
 */
export interface DateData {
  hourCycle: string;
  /** By `DATE_KEY;TIME_KEY`. */
  patterns: Record<string, string>;
  /** By `DATE_KEY`: a pattern with `{time}` in the place of any time pattern. */
  withTime: Record<string, string>;
  /** Lists by month from January, by weekday from Sunday, and by hour from midnight. */
  names: string[][];
}

export interface NumberPattern {
  /** One part of the type `number` stands for the digits. */
  positive: Part[];
  negative: Part[];
  /** By `NaN`, `Infinity` and `-Infinity`. */
  nonFinite: Record<string, Part[]>;
  decimal: string;
  group: string;
  /** The number of digits in each group before the last three. */
  groupSize: number;
  /** The number of digits from which an integer is grouped. */
  groupFrom: number;
  minimumFractionDigits: number;
  maximumFractionDigits: number;
}

/** By `decimal`, `percent`, or a currency and its display, such as `EUR symbol`. */
export type NumberData = Record<string, NumberPattern>;

export interface CollationData {
  /** Characters in ascending order. */
  order: string;
  /** For each code unit of `order`, how it differs from the previous: by `1` letter, `2` accent, `3` case, or `=`. */
  levels: string;
  /** Characters that sort as several or none, as `ß` does as `ss`, with what they add to the weights of accent and case. */
  expansions: Record<string, [letters: string, accent: number, letterCase: number]>;
}

export interface ZoneData {
  id: string;
  range: [first: number, last: number];
  /** From its start, in milliseconds, a period has an offset and the name of that index. */
  periods: [start: number, offset: number, name: number][];
  /** By locale. */
  names: Record<string, [short: string, long: string][]>;
}

export interface Part {
  type: string;
  value: string;
}
