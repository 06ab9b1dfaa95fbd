// Lists the code points of the Unicode properties that an app mentions, for `guest/unicode-properties.ts`.

import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";

/** @typedef {import("../guest/app-layout.ts").UnicodeTable} UnicodeTable */

const LAST_CODE_POINT = 0x10ffff;

/**
 * @param {string} code
 * @param {string} directory Holds the properties of earlier builds, since each takes tens of milliseconds to list.
 * @returns {UnicodeTable}
 */
export function unicodeTable(code, directory) {
  const escapes = [...new Set(code.match(/\\[pP]\{[\w=]+\}/g))].filter(isProperty).sort();
  const cacheFile = join(directory, `unicode-${process.versions.unicode}.json`);
  const cached = readCache(cacheFile);

  const table = Object.fromEntries(escapes.map((property) => [property, cached[property] ?? listRanges(property)]));
  if (escapes.some((property) => !(property in cached))) {
    mkdirSync(directory, { recursive: true });
    writeFileSync(cacheFile, JSON.stringify(table));
  }
  return table;
}

/**
 * @param {string} file
 * @returns {UnicodeTable}
 */
function readCache(file) {
  try {
    return JSON.parse(readFileSync(file, "utf8"));
  } catch {
    return {};
  }
}

/** @param {string} property */
function isProperty(property) {
  try {
    return new RegExp(property, "u").unicode;
  } catch {
    return false;
  }
}

/** @param {string} property */
function listRanges(property) {
  const pattern = new RegExp(property, "u");
  const escaped = (/** @type {number} */ codePoint) => `\\u{${codePoint.toString(16)}}`;

  let ranges = "";
  let start = -1;
  for (let codePoint = 0; codePoint <= LAST_CODE_POINT + 1; codePoint++) {
    const matches = codePoint <= LAST_CODE_POINT && pattern.test(String.fromCodePoint(codePoint));
    if (matches && start < 0) start = codePoint;
    if (!matches && start >= 0) {
      ranges += `${escaped(start)}-${escaped(codePoint - 1)}`;
      start = -1;
    }
  }
  return ranges;
}
