// `Intl.DateTimeFormat`, for the Gregorian calendar and Latin digits.

import { firstLocale, type Locales, load, requireDefaults, supportedLocales, unsupported } from "./data.ts";
import type { DateData, DateKey, Part, TimeKey, ZoneData } from "./layout.ts";

type Options = Intl.DateTimeFormatOptions;
/** The fields of which a caller needs at least one. `any` is for the constructor, and `all` for `toLocaleString`. */
export type Fields = "date" | "time" | "any" | "all";

const FIELD = /\{(\w+)([:#])(\d+)\}/;
const DEFAULT_DATE: Options = { year: "numeric", month: "numeric", day: "numeric" };
const DEFAULT_TIME: Options = { hour: "numeric", minute: "numeric", second: "numeric" };
const FIXED = { calendar: "gregory", numberingSystem: "latn", dayPeriod: undefined, fractionalSecondDigits: undefined };

export class DateTimeFormat {
  readonly #options: Options;
  readonly #locale: string;
  readonly #data: DateData;
  readonly #zone: ZoneData;
  /** Literal text, and after each the three groups of `FIELD`. */
  readonly #pattern: string[];

  static supportedLocalesOf(locales: Locales): string[] {
    return supportedLocales("dates", locales);
  }

  constructor(locales?: Locales, options: Options = {}, fields: Fields = "any") {
    requireDefaults(options, FIXED);
    [this.#data, this.#locale] = load("dates", firstLocale(locales));
    [this.#zone] = load("zone", options.timeZone ?? "UTC");
    this.#options = withDefaults(options, fields, this.#data);
    this.#pattern = findPattern(this.#data, this.#options).split(FIELD);
  }

  /** It is bound, so that it can be passed to `map`. */
  get format(): (date?: Date | number) => string {
    return (date) => this.formatToParts(date).reduce((text, { value }) => text + value, "");
  }

  formatToParts(date: Date | number = Date.now()): Part[] {
    const time = new Date(Number(date)).getTime();
    if (Number.isNaN(time)) throw new RangeError("Invalid time value");
    const [, offset, name] = this.#periodAt(time);
    const local = new Date(time + offset);
    if (local.getUTCFullYear() < 1) throw unsupported("dates before the year 1");

    const parts: Part[] = [];
    for (let index = 0; index < this.#pattern.length; index += 4) {
      const [literal, type, notation, argument] = this.#pattern.slice(index, index + 4);
      if (literal) parts.push({ type: "literal", value: literal });
      if (!type) break;

      const number = fieldValue(local, type);
      let value: string | undefined;
      if (type === "timeZoneName") value = this.#zone.names[this.#locale]?.[name]?.[Number(argument)];
      else if (notation === "#") value = this.#data.names[Number(argument)]?.[number];
      else value = argument === "2" ? String(number % 100).padStart(2, "0") : String(number);
      parts.push({ type, value: value ?? "" });
    }
    return parts;
  }

  resolvedOptions(): object {
    const { hourCycle } = this.#options;
    const hour12 = hourCycle && hourCycle === "h12";
    const resolved = { locale: this.#locale, ...this.#options, ...FIXED, timeZone: this.#zone.id, hour12 };
    return Object.fromEntries(Object.entries(resolved).filter(([, value]) => value !== undefined));
  }

  #periodAt(time: number): ZoneData["periods"][number] {
    const { id, range, periods } = this.#zone;
    const period = periods.findLast(([start], index) => start <= time || index === 0);
    if (period && time >= range[0] && time <= range[1]) return period;
    throw unsupported(`the year ${new Date(time).getUTCFullYear()} in the time zone ${id}`);
  }
}

function withDefaults(given: Options, fields: Fields, data: DateData): Options {
  const hasDate = Boolean(given.weekday ?? given.year ?? given.month ?? given.day ?? given.dateStyle);
  const hasTime = Boolean(given.hour ?? given.minute ?? given.second ?? given.timeStyle);
  if ((fields === "date" && given.timeStyle) || (fields === "time" && given.dateStyle)) {
    throw new TypeError(`Invalid option : ${fields === "date" ? "timeStyle" : "dateStyle"}`);
  }

  const isEmpty = !hasDate && !hasTime;
  const options = { ...given };
  if (fields === "date" ? !hasDate : fields !== "time" && isEmpty) Object.assign(options, DEFAULT_DATE);
  if (fields === "time" ? !hasTime : fields === "all" && isEmpty) Object.assign(options, DEFAULT_TIME);

  const byFlag = given.hour12 ? "h12" : "h23";
  const hourCycle = given.hour12 === undefined ? (given.hourCycle ?? data.hourCycle) : byFlag;
  return { ...options, hourCycle: options.hour || options.timeStyle ? (hourCycle as "h12") : undefined };
}

function findPattern({ patterns, withTime }: DateData, options: Options): string {
  const { era, weekday, year, month, day, dateStyle, hour, minute, second, timeZoneName, timeStyle } = options;
  const date: DateKey = [era, weekday, year, month, day, dateStyle];
  const time: TimeKey = [hour, minute, second, timeZoneName, timeStyle, options.hourCycle];

  const timeAlone = timeStyle ? undefined : patterns[`${date.map(() => "")};${time}`];
  const pattern = patterns[`${date};${time}`] ?? (timeAlone && withTime[`${date}`]?.replace("{time}", timeAlone));
  if (!pattern) throw unsupported(`the date format ${JSON.stringify(options)}`);
  return pattern;
}

/** Returns a field's number, which for a name is its index. */
function fieldValue(date: Date, type: string): number {
  if (type === "year") return date.getUTCFullYear();
  if (type === "month") return date.getUTCMonth();
  if (type === "day") return date.getUTCDate();
  if (type === "weekday") return date.getUTCDay();
  if (type === "hour" || type === "dayPeriod") return date.getUTCHours();
  if (type === "minute") return date.getUTCMinutes();
  return type === "second" ? date.getUTCSeconds() : 0;
}
