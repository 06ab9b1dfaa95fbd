// Writes the locale data that an app can use, for `guest/intl`. An app that formats and compares nothing gets none.

import { createHash } from "node:crypto";
import { existsSync, mkdirSync, readFileSync, renameSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { sampleCollation } from "./collation.js";
import { sampleDates } from "./dates.js";
import { sampleNumbers } from "./numbers.js";
import { sampleZone } from "./zones.js";

const USES_DATES = /\bDateTimeFormat\b|\btoLocale(?:Date|Time)?String\b/;
const USES_NUMBERS = /\bNumberFormat\b|\btoLocaleString\b/;
const USES_COLLATION = /\bCollator\b|\blocaleCompare\b/;
const REGIONAL_LOCALE = /(?<=["'`])[a-z]{2,3}(?:-[A-Z][a-z]{3}|(?:-[A-Z][a-z]{3})?-(?:[A-Za-z]{2}|\d{3}))(?=["'`])/g;
/** Most strings of two letters are not languages, so these count only in a statement about locales. */
const LOCALE_STATEMENT = /(?:locale|lang|\bIntl\.)[^;{}]{0,200}/gi;
const LANGUAGE = /(?<=["'`])[a-z]{2}(?=["'`])/g;
const TIME_ZONE = /(?<=["'`])(?:[A-Z][A-Za-z]+(?:\/[A-Z][\w+-]*){1,2}|GMT)(?=["'`])/g;
const CURRENCY = /(?<=["'`])[A-Za-z]{3}(?=["'`])/g;

/**
 * Returns the host path of each guest path, and the contents of the index.
 * @param {string} code
 * @param {string} directory Holds the data of earlier builds, since a locale takes about a second to sample.
 */
export function intlFiles(code, directory) {
  /** @type {Record<string, string>} */
  const files = {};
  /** @type {Record<string, string>} */
  const index = {};
  const [usesDates, usesNumbers, usesCollation] = [USES_DATES, USES_NUMBERS, USES_COLLATION].map((it) => it.test(code));
  if (!usesDates && !usesNumbers && !usesCollation) return { files, index };

  /**
   * @template {unknown[]} Rest
   * @param {keyof import("../../guest/intl/layout.ts").LocaleData} kind
   * @param {(name: string, ...rest: Rest) => object | undefined} sample
   * @param {string} name
   * @param {Rest} rest
   */
  function add(kind, sample, name, ...rest) {
    const file = cachedFile(directory, [kind, name, rest], () => sample(name, ...rest));
    if (!file) return;
    files[`coracle/intl/${kind}/${name}.json`] = file;
    index[`${kind}/${name.toLowerCase()}`] = name;
    // CLDR has the same data for both.
    if (name === "en-US") index[`${kind}/en`] ??= name;
  }

  const locales = findLocales(code);
  const currencies = findCurrencies(code);
  for (const locale of locales) {
    if (usesDates) add("dates", sampleDates, locale);
    if (usesNumbers) add("numbers", sampleNumbers, locale, currencies);
    if (usesCollation) add("collation", sampleCollation, locale);
  }
  const zones = usesDates ? unique(["UTC", ...(code.match(TIME_ZONE) ?? [])]) : [];
  for (const zone of zones.filter(isTimeZone)) add("zone", sampleZone, zone, locales);
  return { files, index };
}

/** @param {string} code */
function findLocales(code) {
  const languages = code.match(LOCALE_STATEMENT)?.flatMap((statement) => statement.match(LANGUAGE) ?? []) ?? [];
  const names = unique([
    "en-US",
    ...languages.filter((language) => language !== "en"),
    ...(code.match(REGIONAL_LOCALE) ?? []),
  ]);
  return unique(Intl.DateTimeFormat.supportedLocalesOf(names));
}

/** @param {string} code */
function findCurrencies(code) {
  const mentioned = new Set(code.match(CURRENCY)?.map((word) => word.toUpperCase()));
  return Intl.supportedValuesOf("currency").filter((currency) => mentioned.has(currency));
}

/** @param {string} timeZone */
function isTimeZone(timeZone) {
  try {
    return Boolean(new Intl.DateTimeFormat("en", { timeZone }));
  } catch {
    return false;
  }
}

/** @param {string[]} names */
function unique(names) {
  return [...new Set(names)].sort();
}

/**
 * Returns the path of a file with the result of `sample`, unless there is no result.
 * @param {string} directory
 * @param {unknown} key
 * @param {() => object | undefined} sample
 */
function cachedFile(directory, key, sample) {
  const hash = createHash("sha256").update(JSON.stringify([key, process.versions]));
  for (const name of ["collation", "dates", "numbers", "zones"]) {
    hash.update(readFileSync(new URL(`${name}.js`, import.meta.url)));
  }

  const file = join(directory, `${hash.digest("hex").slice(0, 16)}.json`);
  if (!existsSync(file)) {
    mkdirSync(directory, { recursive: true });
    writeFileSync(`${file}.${process.pid}`, JSON.stringify(sample()) ?? "");
    renameSync(`${file}.${process.pid}`, file);
  }
  return readFileSync(file).length > 0 ? file : undefined;
}
