// `Intl.Collator`.

import { firstLocale, type Locales, load, requireDefaults, supportedLocales, unsupported } from "./data.ts";
import { SortKeys } from "./sort-keys.ts";

const FIXED = { usage: "sort", collation: "default", caseFirst: "false", ignorePunctuation: false };
/** How many of letters, accents and case count. */
const LEVELS: Record<string, number> = { base: 1, accent: 2, variant: 3 };

/** `localeCompare` creates a collator for each comparison, so those with the same options share their keys. */
const keysByOptions = new Map<string, SortKeys>();

export class Collator {
  readonly #options;
  readonly #keys: SortKeys;

  static supportedLocalesOf(locales: Locales): string[] {
    return supportedLocales("collation", locales);
  }

  constructor(locales?: Locales, options: Intl.CollatorOptions = {}) {
    requireDefaults(options, FIXED);
    const { sensitivity = "variant", numeric = false } = options;
    const levels = LEVELS[sensitivity];
    if (!levels) throw unsupported(`the sensitivity "${sensitivity}"`);

    const [data, locale] = load("collation", firstLocale(locales));
    const id = `${locale} ${levels} ${numeric}`;
    this.#options = { locale, sensitivity, numeric };
    this.#keys = keysByOptions.get(id) ?? new SortKeys(data, levels, numeric);
    keysByOptions.set(id, this.#keys);
  }

  /** It is bound, so that it can be passed to `sort`. */
  get compare(): (first: string, second: string) => number {
    return (first, second) => this.#keys.compare(String(first), String(second));
  }

  resolvedOptions(): object {
    return { ...FIXED, ...this.#options };
  }
}
