// A key-value store with the API of Cloudflare's Workers KV.

import { type Bucket, open } from "wasi:keyvalue/store@0.2.0-draft2";
import { hostErrorMessage } from "./storage/host-error.ts";
import { decodeEntry, type Entry, encodeEntry } from "./storage/kv-entry.ts";

type GetOptions = string | { type?: string };

interface PutOptions {
  expiration?: number;
  expirationTtl?: number;
  metadata?: unknown;
}

interface ListOptions {
  prefix?: string | null;
  limit?: number;
  cursor?: string | null;
}

interface ListResult {
  keys: { name: string; expiration?: number; metadata?: unknown }[];
  list_complete: boolean;
  cursor?: string;
  cacheStatus: null;
}

const MAX_LIST_LIMIT = 1000;

const READERS: Record<string, (bytes: Uint8Array<ArrayBuffer>) => unknown> = {
  text: (bytes) => new TextDecoder().decode(bytes),
  json: (bytes) => JSON.parse(new TextDecoder().decode(bytes)),
  arrayBuffer: (bytes) => bytes.buffer,
  stream: (bytes) => new Response(bytes).body,
};

export class KVNamespace {
  readonly #name: string;
  #bucket: Bucket | undefined;

  constructor(name: string) {
    this.#name = name;
  }

  async get(key: string | string[], options?: GetOptions): Promise<unknown> {
    if (!Array.isArray(key)) return this.#get(key, options).value;
    return new Map(key.map((name) => [name, this.#get(name, options).value]));
  }

  async getWithMetadata(key: string | string[], options?: GetOptions): Promise<unknown> {
    if (!Array.isArray(key)) return { ...this.#get(key, options), cacheStatus: null };
    return new Map(key.map((name) => [name, this.#get(name, options)]));
  }

  async put(key: string, value: unknown, options?: PutOptions): Promise<void> {
    const expiration = expirationOf(options ?? {});
    const bytes = value instanceof ReadableStream ? await new Response(value).arrayBuffer() : value;
    const stored = encodeEntry({ value: toBytes(bytes), metadata: options?.metadata ?? undefined, expiration });
    this.#call("PUT", (bucket) => bucket.set(checkKey(key), stored));
  }

  async delete(key: string): Promise<void> {
    this.#call("DELETE", (bucket) => bucket.delete(checkKey(key)));
  }

  async list(options?: ListOptions): Promise<ListResult> {
    const limit = options?.limit || MAX_LIST_LIMIT;
    if (!(limit > 0 && limit <= MAX_LIST_LIMIT)) {
      throw new Error(
        `KV LIST failed: 400 Invalid key_count_limit of ${limit}. Please specify an integer less than 1000.`,
      );
    }

    const after = decodeURIComponent(atob(options?.cursor ?? ""));
    const names = this.#names().filter((name) => name > after && name.startsWith(options?.prefix ?? ""));
    const keys: ListResult["keys"] = [];
    for (const name of names.sort()) {
      const entry = this.#read(name);
      if (!entry) continue;

      const last = keys[limit - 1];
      if (last) return { keys, list_complete: false, cursor: btoa(encodeURIComponent(last.name)), cacheStatus: null };
      const { value: _, ...attributes } = entry;
      keys.push({ name, ...attributes });
    }
    return { keys, list_complete: true, cacheStatus: null };
  }

  #get(key: string, options: GetOptions | undefined): { value: unknown; metadata: unknown } {
    const read = READERS[(typeof options === "string" ? options : options?.type) ?? "text"];
    if (!read)
      throw new TypeError('Unknown response type. Possible types are "text", "arrayBuffer", "json", and "stream".');

    const entry = this.#read(key);
    if (!entry) return { value: null, metadata: null };
    return { value: read(entry.value), metadata: entry.metadata ?? null };
  }

  /** An expired entry is hidden until the store deletes it. A delete from here could undo a concurrent `put`. */
  #read(key: string): Entry | undefined {
    const stored = this.#call("GET", (bucket) => bucket.get(checkKey(key)));
    const entry = stored && decodeEntry(stored);
    return entry?.expiration !== undefined && entry.expiration <= Date.now() / 1000 ? undefined : entry;
  }

  /** Backends differ in the order of their pages, and Redis can repeat a key. */
  #names(): string[] {
    const names = new Set<string>();
    let cursor: string | undefined;
    do {
      const page = this.#call("LIST", (bucket) => bucket.listKeys(cursor));
      for (const name of page.keys) names.add(name);
      cursor = page.cursor;
    } while (cursor !== undefined);
    return [...names];
  }

  #call<T>(operation: string, call: (bucket: Bucket) => T): T {
    try {
      this.#bucket ??= open(this.#name);
      return call(this.#bucket);
    } catch (error) {
      throw error instanceof TypeError ? error : new Error(`KV ${operation} failed: ${hostErrorMessage(error)}`);
    }
  }
}

function checkKey(key: string): string {
  if (key === "") throw new TypeError("Key name cannot be empty.");
  return String(key);
}

function toBytes(value: unknown): Uint8Array<ArrayBuffer> {
  if (value instanceof ArrayBuffer) return new Uint8Array(value);
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength).slice();
  if (typeof value !== "object" && value !== undefined) return new TextEncoder().encode(String(value));
  throw new TypeError("KV put() accepts only strings, ArrayBuffers, ArrayBufferViews, and ReadableStreams as values.");
}

function expirationOf({ expiration, expirationTtl }: PutOptions): number | undefined {
  const now = Date.now() / 1000;
  if (expirationTtl != null) {
    if (expirationTtl > 0) return Math.ceil(now + Number(expirationTtl));
    throw new Error(
      `KV PUT failed: 400 Invalid expiration_ttl of ${expirationTtl}. Please specify integer greater than 0.`,
    );
  }

  if (expiration == null) return undefined;
  if (expiration > now) return Math.ceil(expiration);
  throw new Error(
    `KV PUT failed: 400 Invalid expiration of ${expiration}. ` +
      "Please specify integer greater than the current number of seconds since the UNIX epoch.",
  );
}
