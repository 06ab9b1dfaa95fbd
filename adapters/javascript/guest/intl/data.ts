// Reads locale data when it is first used, and validates the arguments that all formatters have.

import { readFile } from "../host/files.ts";
import type { LocaleData } from "./layout.ts";

export type Locales = string | readonly string[] | undefined;

const DEFAULT_LOCALE = "en-US";

const files = new Map<string, unknown>();
/** Maps the lower-case `KIND/NAME` of each file to its name. */
let index: Record<string, string> | undefined;

function findName(kind: keyof LocaleData, name: string): string | undefined {
  index ??= JSON.parse(readFile("/coracle/intl.json")) as Record<string, string>;
  return index[`${kind}/${name.toLowerCase()}`];
}

/** Returns the data of a locale or a time zone, and its name in the canonical case. */
export function load<Kind extends keyof LocaleData>(kind: Kind, requested: string): [LocaleData[Kind], string] {
  const name = findName(kind, requested);
  if (name === undefined) {
    const subject = kind === "zone" ? `the time zone "${requested}"` : `${kind} in the locale "${requested}"`;
    throw new RangeError(
      `Intl has no data for ${subject}: the build adds the supported locales and time zones that a string in the code names`,
    );
  }

  const path = `/coracle/intl/${kind}/${name}.json`;
  if (!files.has(path)) files.set(path, JSON.parse(readFile(path)));
  return [files.get(path) as LocaleData[Kind], name];
}

/** There is no fallback to a later locale or to the default, whose format could be misread. */
export function firstLocale(locales: Locales): string {
  const first = String([locales ?? []].flat()[0] ?? "default");
  return first === "default" ? DEFAULT_LOCALE : first;
}

export function supportedLocales(kind: keyof LocaleData, locales: Locales): string[] {
  return [locales ?? []].flat().flatMap((locale) => findName(kind, String(locale)) ?? []);
}

export function unsupported(what: string): RangeError {
  return new RangeError(`Intl does not support ${what} as Wasm: for all of Intl, set target = "linux" in coracle.toml`);
}

/** Throws if one of the options has another value than `undefined` or the given one. */
export function requireDefaults(options: object, defaults: Record<string, unknown>): void {
  for (const name in options) {
    const value = Reflect.get(options, name);
    if (value === undefined || !(name in defaults) || value === defaults[name]) continue;
    throw unsupported(`the option ${name}: ${JSON.stringify(value)}`);
  }
}
