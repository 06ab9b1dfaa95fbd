// Derives a locale's order of characters from how Node.js sorts them.

/** Latin, Greek, Cyrillic, Hebrew, Arabic, Hangul, symbols, kana, Han and emoji. */
const RANGES = [
  [0, 0x6ff],
  [0x1100, 0x11ff],
  [0x1e00, 0x27bf],
  [0x3000, 0x30ff],
  [0x4e00, 0x9fff],
  [0xfe0f, 0xfe0f],
  [0x1f1e6, 0x1faff],
];
const LETTERS = [..."abcdefghijklmnopqrstuvwxyz"];
const PAIRS = LETTERS.flatMap((first) => LETTERS.map((second) => first + second));
/** It sorts after every other character. */
const LAST = "\uffff";

/**
 * @param {string} locale
 * @returns {import("../../guest/intl/layout.ts").CollationData | undefined}
 */
export function sampleCollation(locale) {
  const byLetter = new Intl.Collator(locale, { sensitivity: "base" }).compare;
  const byAccent = new Intl.Collator(locale, { sensitivity: "accent" }).compare;
  const byCase = new Intl.Collator(locale).compare;
  if (dependsOnContext(byCase)) return undefined;

  const characters = RANGES.flatMap(([first = 0, last = 0]) =>
    Array.from({ length: last - first + 1 }, (_, index) => String.fromCodePoint(first + index)),
  ).filter((character) => character === character.normalize("NFC") && /\P{Cn}/u.test(character));

  /** @type {import("../../guest/intl/layout.ts").CollationData} */
  const data = { order: "", levels: "", expansions: {} };
  let previous = "";
  for (const character of characters.sort(byCase)) {
    const isNewLetter = byLetter(previous, character) !== 0;
    if (byLetter(character, "") === 0 || (isNewLetter && previous && byLetter(character, previous + LAST) < 0)) {
      // It sorts as no letter, or as the previous one followed by others.
      const candidates = byCase(character, "") === 0 ? [""] : [character.normalize("NFKD"), ...PAIRS];
      const letters = candidates.find((it) => it !== character && byLetter(it, character) === 0);
      if (letters === undefined) continue;

      const accent = byAccent(letters, character) === 0 ? 0 : 1000;
      const isUpperCase = letters !== character.normalize("NFKD") && character !== character.toLowerCase();
      data.expansions[character] = [letters, accent, isUpperCase ? 1000 : 1];
      continue;
    }

    let level = byCase(previous, character) === 0 ? "=" : "3";
    if (byAccent(previous, character) !== 0) level = isNewLetter ? "1" : "2";
    data.order += character;
    data.levels += level.padEnd(character.length, "=");
    previous = character;
  }
  return data;
}

/**
 * Whether two letters can sort as one, as `ch` does in Czech, or accents count from the end, as in Canadian French.
 * @param {(first: string, second: string) => number} compare
 */
function dependsOnContext(compare) {
  const letters = LETTERS.toSorted(compare);
  const expected = letters.flatMap((first) => letters.map((second) => first + second));
  return PAIRS.toSorted(compare).join() !== expected.join() || compare("côte", "coté") < 0;
}
