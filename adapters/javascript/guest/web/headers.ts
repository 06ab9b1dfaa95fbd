// `Headers`. As in server runtimes, no header is forbidden or immutable.

export type HeadersInit = Headers | Iterable<readonly string[]> | Record<string, string>;

const TOKEN = /^[!#$%&'*+.^_`|~\w-]+$/;
const NEEDS_CHECK = /^[\t ]|[\0\r\n]|[\t ]$/;
const MAX_CACHED_NAMES = 1000;

/** Regular expressions are interpreted, so validated names are cached with their lower-case form. */
const names = new Map<string, string>();

/** Returns the values by lower-case name, without copying or sorting. Only `set-cookie` has several. */
export let headerValues: (headers: Headers) => Map<string, string[]>;

export class Headers {
  /** The arrays are never modified, so copies share them. */
  #values: Map<string, string[]>;

  static {
    headerValues = (headers) => headers.#values;
  }

  constructor(init?: HeadersInit | null) {
    if (init instanceof Headers) {
      this.#values = new Map(init.#values);
      return;
    }

    this.#values = new Map();
    if (init === undefined || init === null) return;
    if (typeof init !== "object") throw new TypeError("failed to create headers: expected an object or an iterable");

    if (Symbol.iterator in init) {
      for (const pair of init) {
        if (pair.length !== 2) throw new TypeError("failed to create headers: an entry is not a name and a value");
        this.append(pair[0] as string, pair[1] as string);
      }
    } else {
      for (const name of Object.keys(init)) this.append(name, init[name] as string);
    }
  }

  append(name: string, value: string): void {
    addHeader(this.#values, normalizeName(name), normalizeValue(name, value));
  }

  set(name: string, value: string): void {
    this.#values.set(normalizeName(name), [normalizeValue(name, value)]);
  }

  get(name: string): string | null {
    return this.#values.get(normalizeName(name))?.join(", ") ?? null;
  }

  getSetCookie(): string[] {
    return [...(this.#values.get("set-cookie") ?? [])];
  }

  has(name: string): boolean {
    return this.#values.has(normalizeName(name));
  }

  delete(name: string): void {
    this.#values.delete(normalizeName(name));
  }

  forEach(callback: (value: string, name: string, headers: Headers) => void, thisArg?: unknown): void {
    for (const [name, value] of this.#sorted()) callback.call(thisArg, value, name, this);
  }

  entries(): IterableIterator<[string, string]> {
    return this.#sorted().values();
  }

  keys(): IterableIterator<string> {
    return Array.from(this.#sorted(), ([name]) => name).values();
  }

  values(): IterableIterator<string> {
    return Array.from(this.#sorted(), ([, value]) => value).values();
  }

  [Symbol.iterator](): IterableIterator<[string, string]> {
    return this.entries();
  }

  get [Symbol.toStringTag](): string {
    return "Headers";
  }

  #sorted(): [string, string][] {
    const entries: [string, string][] = [];
    for (const name of [...this.#values.keys()].sort()) {
      for (const value of this.#values.get(name) ?? []) entries.push([name, value]);
    }
    return entries;
  }
}

/** Appends a header that is already valid and has a lower-case name. */
export function addHeader(values: Map<string, string[]>, name: string, value: string): void {
  const previous = values.get(name);
  if (!previous) values.set(name, [value]);
  else if (name === "set-cookie") values.set(name, [...previous, value]);
  // HTTP/2 clients send each cookie in a header of its own.
  else values.set(name, [`${previous[0]}${name === "cookie" ? "; " : ", "}${value}`]);
}

function normalizeName(name: string): string {
  const cached = names.get(name);
  if (cached !== undefined) return cached;

  if (!TOKEN.test(name)) throw new TypeError(`invalid header name ${JSON.stringify(name)}`);
  const lowerCase = String(name).toLowerCase();
  if (names.size < MAX_CACHED_NAMES) names.set(name, lowerCase);
  return lowerCase;
}

function normalizeValue(name: string, value: string): string {
  const text = `${value}`;
  if (!NEEDS_CHECK.test(text)) return text;

  const trimmed = text.replace(/^[\t\r\n ]+|[\t\r\n ]+$/g, "");
  if (NEEDS_CHECK.test(trimmed)) throw new TypeError(`invalid value of the header ${name}: it has a line break or NUL`);
  return trimmed;
}
