// The guest's `Intl`, with the data of a real build, against that of Node.js.

import assert from "node:assert/strict";
import { test } from "node:test";
import vm from "node:vm";
import { build, bundleGuest } from "./support.js";

const LOCALES = ["en-US", "en-GB", "es"];
const ZONES = ["UTC", "Europe/London", "Asia/Kolkata"];

const { layers } = await build({
  "index.ts": `export const locales = ${JSON.stringify([...LOCALES, "cs-CZ", "th-TH"])};
    export const names = ${JSON.stringify([...ZONES, "EUR", "JPY"])};
    export default (value) => value.toLocaleString().localeCompare("");`,
});
const context = vm.createContext({ require: () => ({ readFile: (/** @type {string} */ path) => layers[0]?.[path] }) });
vm.runInContext(`${bundleGuest("intl/install.ts")}; guest.installIntl();`, context);

/**
 * Asserts that a function gives the same result with the guest's globals as with those of Node.js.
 * @template {unknown[]} Parameters
 * @param {(...parameters: Parameters) => unknown} call
 * @param {Parameters} parameters
 */
function assertSame(call, ...parameters) {
  const actual = vm.runInContext(`(${call})`, context)(...parameters);
  assert.equal(JSON.stringify(actual), JSON.stringify(call(...parameters)), JSON.stringify(parameters));
}

test("dates are formatted as in Node.js", () => {
  /** @type {Intl.DateTimeFormatOptions[]} */
  const formats = [
    {},
    { weekday: "long", year: "numeric", month: "long", day: "numeric" },
    { month: "short", year: "2-digit" },
    { weekday: "short", hour: "numeric", minute: "2-digit" },
    { era: "short", year: "numeric", month: "2-digit", day: "2-digit", hour: "2-digit", hourCycle: "h23" },
    { month: "long", day: "numeric", hour: "numeric", minute: "numeric", hourCycle: "h12", timeZoneName: "long" },
    { timeZoneName: "short" },
  ];
  const times = ["1935-12-31T23:59:59Z", "2026-03-04T12:04:09Z", "2026-03-29T00:59:59Z", "2026-03-29T01:00:00Z"];

  for (const locale of LOCALES) {
    for (const timeZone of ZONES) {
      for (const time of times.map(Date.parse)) {
        for (const format of formats) {
          assertSame(
            (time, locale, options) => [
              new Date(time).toLocaleString(locale, options),
              new Date(time).toLocaleDateString(locale, options),
              new Date(time).toLocaleTimeString(locale, options),
              Intl.DateTimeFormat(locale, options)
                .formatToParts(time)
                .map(({ type }) => type),
            ],
            time,
            locale,
            { ...format, timeZone },
          );
        }
        for (const style of /** @type {const} */ (["short", "medium", "long", "full"])) {
          const options = { dateStyle: style, timeStyle: style, timeZone };
          assertSame((time, locale, options) => new Date(time).toLocaleString(locale, options), time, locale, options);
        }
      }
    }
  }
});

test("numbers are formatted as in Node.js", () => {
  /** @type {Intl.NumberFormatOptions[]} */
  const formats = [
    {},
    { style: "percent", maximumFractionDigits: 1 },
    { style: "currency", currency: "EUR" },
    { style: "currency", currency: "jpy", currencyDisplay: "code" },
    { minimumFractionDigits: 2, maximumFractionDigits: 2, minimumIntegerDigits: 2, useGrouping: false },
  ];

  for (const locale of LOCALES) {
    for (const options of formats) {
      assertSame(
        (locale, options) => [
          [0, -0, 0.256, 1.005, -1234.5, 99999.9996, 1e21, 1e-7, Number.NaN, -Infinity].toLocaleString(locale, options),
          [12n ** 20n].toLocaleString(locale, options),
          new Intl.NumberFormat(locale, options).formatToParts(-12345.678),
        ],
        locale,
        options,
      );
    }
  }
});

test("strings are ordered as in Node.js", () => {
  const words =
    "Zoe alice Alice e\u0301clair éclair eclair Ñu nz o ß ss st Æon af a10 a9 a09 a-b _a Я ω 李 王 한 あ 👍".split(" ");
  /** @type {Intl.CollatorOptions[]} */
  const variants = [{}, { numeric: true }, { sensitivity: "base" }, { sensitivity: "accent" }];

  for (const locale of LOCALES) {
    for (const options of variants) {
      assertSame(
        (words, locale, options) =>
          words.map((left) => words.map((right) => left.localeCompare(right, locale, options))),
        words,
        locale,
        options,
      );
    }
  }
});

test("what has no data throws instead of falling back", () => {
  const errors = {
    'new Date().toLocaleDateString("en-AU")': /no data for dates in the locale "en-AU"/,
    'new Date().toLocaleDateString("th-TH")': /no data for dates in the locale "th-TH"/,
    'new Date().toLocaleString("en-GB", { timeZone: "Asia/Tokyo" })': /no data for the time zone "Asia\/Tokyo"/,
    'new Date(5e12).toLocaleString("en-GB", { timeZone: "Europe/London" })': /the year 2128/,
    'new Date().toLocaleString("en-GB", { calendar: "hebrew" })': /the option calendar/,
    'new Date().toLocaleString("en-GB", { month: "wide" })': /the date format/,
    '(1).toLocaleString("es", { style: "currency", currency: "CHF" })': /no data for the currency "CHF"/,
    '(1).toLocaleString("es", { notation: "compact" })': /the option notation/,
    '"ch".localeCompare("d", "cs-CZ")': /no data for collation in the locale "cs-CZ"/,
  };

  for (const [code, message] of Object.entries(errors)) {
    assert.throws(() => vm.runInContext(code, context), { name: "RangeError", message });
  }
});

test("characters without data sort last, by code point", () => {
  const sorted = vm.runInContext('["ข", "กา", "中", "ก", "a", "अ"].sort((a, b) => a.localeCompare(b)).join()', context);

  assert.equal(sorted, "a,中,अ,ก,กา,ข");
});

test("an app that does not use Intl has no locale data", async () => {
  const { layers } = await build({ "index.ts": 'export default ["en-GB", "Europe/London"];' });

  assert.deepEqual(
    Object.keys(layers[0] ?? {}).filter((path) => path.startsWith("/coracle/intl/")),
    [],
  );
});
