// `Intl.NumberFormat`, for decimals, percentages and currencies in standard notation with Latin digits.

import { firstLocale, type Locales, load, requireDefaults, supportedLocales, unsupported } from "./data.ts";
import type { NumberPattern, Part } from "./layout.ts";

type Numeric = number | bigint | string;

const FIXED = {
  currencySign: "standard",
  maximumSignificantDigits: undefined,
  minimumSignificantDigits: undefined,
  notation: "standard",
  numberingSystem: "latn",
  roundingIncrement: 1,
  roundingMode: "halfExpand",
  roundingPriority: "auto",
  signDisplay: "auto",
  trailingZeroDisplay: "auto",
};
const DECIMAL = /^-?(\d+)(?:\.(\d*))?(?:e([+-]?\d{1,3}))?$/;

export class NumberFormat {
  readonly #options;
  readonly #pattern: NumberPattern;

  static supportedLocalesOf(locales: Locales): string[] {
    return supportedLocales("numbers", locales);
  }

  constructor(locales?: Locales, options: Intl.NumberFormatOptions = {}) {
    requireDefaults(options, FIXED);
    const [data, locale] = load("numbers", firstLocale(locales));
    const { style = "decimal", currencyDisplay = "symbol", minimumIntegerDigits = 1, useGrouping = "auto" } = options;
    const currency = style === "currency" ? options.currency?.toUpperCase() : undefined;
    if (style === "currency" && !currency) throw new TypeError("Currency code is required with currency style.");
    if (currency && !data[`${currency} symbol`]) {
      throw new RangeError(`Intl has no data for the currency "${currency}": the build adds those that the code names`);
    }

    const pattern = data[currency ? `${currency} ${currencyDisplay}` : style];
    if (!pattern) throw unsupported(`the number format ${JSON.stringify(options)}`);

    const { minimumFractionDigits: givenMin, maximumFractionDigits: givenMax } = options;
    const min = Math.floor(givenMin ?? Math.min(pattern.minimumFractionDigits, givenMax ?? Infinity));
    const max = Math.floor(givenMax ?? Math.max(pattern.maximumFractionDigits, min));
    if (!(min >= 0 && min <= max && max <= 100)) throw new RangeError("the number of fraction digits is out of range");

    this.#pattern = pattern;
    const digits = { minimumIntegerDigits, minimumFractionDigits: min, maximumFractionDigits: max };
    this.#options = { locale, style, ...(currency && { currency, currencyDisplay }), ...digits, useGrouping };
  }

  /** It is bound, so that it can be passed to `map`. */
  get format(): (value: Numeric) => string {
    return (value) => this.formatToParts(value).reduce((text, part) => text + part.value, "");
  }

  formatToParts(value: Numeric): Part[] {
    // A BigInt or a string can have more digits than a number.
    const isExact = typeof value !== "number" && DECIMAL.test(String(value));
    const text = isExact ? String(value) : Object.is(Number(value), -0) ? "-0" : String(Number(value));

    const { nonFinite, negative, positive } = this.#pattern;
    const template = nonFinite[text] ?? (text.startsWith("-") ? negative : positive);
    return template.flatMap((part) => (part.type === "number" ? this.#digits(text) : { ...part }));
  }

  resolvedOptions(): object {
    return { ...this.#options, numberingSystem: "latn", notation: "standard", signDisplay: "auto" };
  }

  #digits(text: string): Part[] {
    const [, whole = "", decimals = "", exponent = 0] = DECIMAL.exec(text) ?? [];

    // ICU rounds the decimal digits, not the binary value, so that 1.005 becomes 1.01.
    const { style, minimumIntegerDigits, minimumFractionDigits: min, maximumFractionDigits: max } = this.#options;
    const shift = Number(exponent) - decimals.length + max + (style === "percent" ? 2 : 0);
    const scale = 10n ** BigInt(Math.abs(shift));
    const exact = BigInt(whole + decimals);
    const rounded = String(shift < 0 ? (exact + scale / 2n) / scale : exact * scale);

    const digits = rounded.padStart(max + minimumIntegerDigits, "0");
    const point = digits.length - max;
    const fraction = digits.slice(point).replace(/0+$/, "").padEnd(min, "0");
    const parts = this.#groups(digits.slice(0, point));
    if (fraction) parts.push({ type: "decimal", value: this.#pattern.decimal }, { type: "fraction", value: fraction });
    return parts;
  }

  #groups(integer: string): Part[] {
    const { group, groupSize, groupFrom } = this.#pattern;
    const { useGrouping } = this.#options;
    const threshold = useGrouping === "auto" ? groupFrom : useGrouping === "min2" ? 5 : 4;
    if (!useGrouping || integer.length < threshold) return [{ type: "integer", value: integer }];

    const parts = [{ type: "integer", value: integer.slice(-3) }];
    for (let end = integer.length - 3; end > 0; end -= groupSize) {
      const value = integer.slice(Math.max(0, end - groupSize), end);
      parts.unshift({ type: "integer", value }, { type: "group", value: group });
    }
    return parts;
  }
}
