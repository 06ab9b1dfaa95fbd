// Adds `Intl`, and replaces the engine's locale methods, which ignore their arguments.

import { Collator } from "./collator.ts";
import type { Locales } from "./data.ts";
import { DateTimeFormat, type Fields } from "./date-time-format.ts";
import { NumberFormat } from "./number-format.ts";

let compareByDefault: Collator["compare"] | undefined;

export function installIntl(): void {
  // These three can be called without `new`.
  const classes = Object.entries({ Collator, DateTimeFormat, NumberFormat }).map(([name, Class]) => [
    name,
    new Proxy(Class, { apply: (_class, _this, parameters) => Reflect.construct(Class, parameters) }),
  ]);
  Object.defineProperty(globalThis, "Intl", { value: Object.fromEntries(classes), writable: true, configurable: true });

  Date.prototype.toLocaleString = dateMethod("all");
  Date.prototype.toLocaleDateString = dateMethod("date");
  Date.prototype.toLocaleTimeString = dateMethod("time");
  Number.prototype.toLocaleString = formatNumber;
  BigInt.prototype.toLocaleString = formatNumber as typeof BigInt.prototype.toLocaleString;
  String.prototype.localeCompare = localeCompare;
  Array.prototype.toLocaleString = formatElements;
}

function dateMethod(fields: Fields) {
  return function (this: Date, locales?: Locales, options?: Intl.DateTimeFormatOptions): string {
    return Number.isNaN(this.getTime()) ? "Invalid Date" : new DateTimeFormat(locales, options, fields).format(this);
  };
}

function formatNumber(this: number | bigint, locales?: Locales, options?: Intl.NumberFormatOptions): string {
  return new NumberFormat(locales, options).format(this.valueOf());
}

function localeCompare(this: string, other: string, locales?: Locales, options?: Intl.CollatorOptions): number {
  if (locales !== undefined || options !== undefined) return new Collator(locales, options).compare(this, other);
  compareByDefault ??= new Collator().compare;
  return compareByDefault(this, other);
}

function formatElements(this: (Date | undefined)[], locales?: Locales, options?: object): string {
  return Array.from(this, (element) => element?.toLocaleString(locales, options) ?? "").join();
}
