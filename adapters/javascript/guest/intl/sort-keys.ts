// Sort keys, as in the Unicode Collation Algorithm: the weights of all letters, then of their accents, and then of
// their case. A key is a string, which the engine compares natively.

import type { CollationData } from "./layout.ts";

/** One code unit above 0 for each letter. */
type Weights = [letters: string, accents: string, cases: string];

const NOT_ASCII = /[\u0080-\uffff]/;
const HANGUL = /[\uac00-\ud7a3]+/g;
/** Characters without data sort last, by code point. They come from users, who must not be able to make a sort throw. */
const FIRST_UNKNOWN = 0xc000;
const UNKNOWN_BLOCK_SIZE = 0x400;
/** In code units. */
const MAX_CACHE_SIZE = 1 << 20;

export class SortKeys {
  readonly #weights = new Map<string, Weights>();
  readonly #cache = new Map<string, string>();
  #cacheSize = 0;

  constructor(
    private readonly data: CollationData,
    private readonly levels: number,
    private readonly numeric: boolean,
  ) {}

  compare(first: string, second: string): number {
    const left = this.#cache.get(first) ?? this.#createKey(first);
    const right = this.#cache.get(second) ?? this.#createKey(second);
    if (left === right) return 0;
    return left < right ? -1 : 1;
  }

  #createKey(text: string): string {
    const normal = NOT_ASCII.test(text) ? text.normalize("NFC").replace(HANGUL, (it) => it.normalize("NFD")) : text;
    const levels: Weights = ["", "", ""];
    for (const [index, run] of (this.numeric ? normal.split(/0*(\d+)/) : [normal]).entries()) {
      // A number sorts among the digits, and first by its length.
      if (index % 2 === 1) levels[0] += this.#weightsOf("0")[0] + String.fromCharCode(run.length);
      for (const character of run) {
        const weights = this.#weightsOf(character);
        levels[0] += weights[0];
        levels[1] += weights[1];
        levels[2] += weights[2];
      }
    }
    const key = levels.slice(0, this.levels).join("\0");

    this.#cacheSize += text.length + key.length;
    if (this.#cacheSize > MAX_CACHE_SIZE) {
      this.#cache.clear();
      this.#weights.clear();
      this.#cacheSize = 0;
    }
    this.#cache.set(text, key);
    return key;
  }

  #weightsOf(character: string): Weights {
    let weights = this.#weights.get(character);
    if (!weights) {
      const [letters, accent, letterCase] = this.data.expansions[character] ?? [character, 0, 0];
      const ranks = [...letters].flatMap((letter) => this.#ranks(letter));
      const encode = (level: 0 | 1 | 2, extra: number) =>
        String.fromCharCode(...ranks.map((rank, index) => rank[level] + (index === 0 ? extra : 0)));
      weights = [encode(0, 0), encode(1, accent), encode(2, letterCase)];
      this.#weights.set(character, weights);
    }
    return weights;
  }

  #ranks(character: string): [letter: number, accent: number, letterCase: number][] {
    const { order, levels } = this.data;
    const position = character.isWellFormed() ? order.indexOf(character) : -1;
    if (position < 0) {
      const code = character.codePointAt(0) ?? 0;
      return [
        [FIRST_UNKNOWN + Math.floor(code / UNKNOWN_BLOCK_SIZE), 1, 1],
        [1 + (code % UNKNOWN_BLOCK_SIZE), 1, 1],
      ];
    }

    const letter = levels.lastIndexOf("1", position);
    const accents = levels.slice(letter + 1, position + 1).split("2");
    // The ranks of case are even, so that an expansion can sort between them.
    return [[letter + 1, accents.length, 2 * (accents.at(-1) ?? "").split("3").length]];
  }
}
