// The `toLocale*` methods, for en-US in UTC. The engine has no `Intl`, and its own methods ignore their arguments.

type Locales = string | string[] | undefined;
type DateOptions = Intl.DateTimeFormatOptions;

const MONTHS = "January February March April May June July August September October November December".split(" ");
const WEEKDAYS = "Sunday Monday Tuesday Wednesday Thursday Friday Saturday".split(" ");
const DATE_DEFAULTS: DateOptions = { year: "numeric", month: "numeric", day: "numeric" };
const TIME_DEFAULTS: DateOptions = { hour: "numeric", minute: "numeric", second: "numeric" };
const DATE_FIELDS = ["weekday", "year", "month", "day"] as const;
const TIME_FIELDS = ["hour", "minute", "second"] as const;

const warnings = new Set<string>();

export function installLocale(): void {
  const dateMethod = (parts: "date" | "time" | "both") =>
    function (this: Date, locales?: Locales, options?: DateOptions) {
      return formatDate(this, parts, locales, options);
    };
  Date.prototype.toLocaleString = dateMethod("both");
  Date.prototype.toLocaleDateString = dateMethod("date");
  Date.prototype.toLocaleTimeString = dateMethod("time");
  Number.prototype.toLocaleString = function (this: number, locales?: Locales, options?: Intl.NumberFormatOptions) {
    return formatNumber(Number(this), locales, options);
  };
}

export function formatNumber(number: number, locales?: Locales, options: Intl.NumberFormatOptions = {}): string {
  const { minimumFractionDigits: min = 0, maximumFractionDigits: max = Math.max(min, 3), ...others } = options;
  warnAboutIgnored(locales, others);
  if (!Number.isFinite(number)) return String(number).replace("Infinity", "∞");

  // `toFixed` alone rounds the binary value, and so rounds 1.005 down.
  const [mantissa, exponent] = Math.abs(number).toExponential().split("e");
  const rounded = (Math.sign(number) * Math.round(Number(`${mantissa}e${Number(exponent) + max}`))) / 10 ** max;
  const [integer = "", fraction = ""] = rounded.toFixed(max).split(".");
  const digits = fraction.replace(/0+$/, "").padEnd(min, "0");
  return integer.replace(/\B(?=(\d{3})+$)/g, ",") + (digits && `.${digits}`);
}

export function formatDate(date: Date, parts: "date" | "time" | "both", locales?: Locales, given: DateOptions = {}) {
  const { weekday, year, month, day, hour, minute, second, hour12, timeZone, ...others } = given;
  warnAboutIgnored(locales, { ...others, timeZone: timeZone === "UTC" ? undefined : timeZone });
  if (Number.isNaN(date.getTime())) return "Invalid Date";

  const hasDate = DATE_FIELDS.some((field) => given[field]);
  const hasTime = TIME_FIELDS.some((field) => given[field]);
  const options = { ...given };
  if (parts === "date" ? !hasDate : parts === "both" && !hasDate && !hasTime) Object.assign(options, DATE_DEFAULTS);
  if (parts === "time" ? !hasTime : parts === "both" && !hasDate && !hasTime) Object.assign(options, TIME_DEFAULTS);

  return join([datePart(date, options), timePart(date, options)], month === "long" ? " at " : ", ");
}

function datePart(date: Date, options: DateOptions): string {
  const weekday = name(WEEKDAYS[date.getUTCDay()], options.weekday);
  const year = digits(date.getUTCFullYear(), options.year);
  const day = digits(date.getUTCDate(), options.day);
  const month = name(MONTHS[date.getUTCMonth()], options.month);
  if (month) return join([weekday, join([join([month, day], " "), year], day ? ", " : " ")], ", ");
  return join([weekday, join([digits(date.getUTCMonth() + 1, options.month), day, year], "/")], ", ");
}

function timePart(date: Date, { hour, minute, second, hour12 = true }: DateOptions): string {
  const hours = date.getUTCHours();
  const fields = [
    hour12 ? digits(hours % 12 || 12, hour) : digits(hours, hour && "2-digit"),
    digits(date.getUTCMinutes(), minute && "2-digit"),
    digits(date.getUTCSeconds(), second && "2-digit"),
  ];
  return join(fields, ":") + (hour && hour12 ? (hours < 12 ? " AM" : " PM") : "");
}

function name(text: string | undefined, style: string | undefined): string | undefined {
  if (style === "long") return text;
  return style === "short" || style === "narrow" ? text?.slice(0, style === "short" ? 3 : 1) : undefined;
}

function digits(value: number, style: string | undefined): string | undefined {
  return style && (style === "2-digit" ? String(value % 100).padStart(2, "0") : String(value));
}

function join(parts: (string | undefined)[], separator: string): string {
  return parts.filter(Boolean).join(separator);
}

/** As ECMA-402 specifies, an unavailable locale falls back to the default one. */
function warnAboutIgnored(locales: Locales, options: object): void {
  const [locale = "en-US"] = [locales ?? []].flat();
  const ignored = Object.entries(options).flatMap(([key, value]) => (value === undefined ? [] : [key]));
  if (!/^(en|en-US|default)$/i.test(locale)) ignored.unshift(`the locale ${locale}`);

  const warning = `toLocaleString ignores ${ignored.join(", ")}: the engine has only basic en-US formats in UTC`;
  if (ignored.length === 0 || warnings.has(warning)) return;
  warnings.add(warning);
  console.warn(warning);
}
