// Tests and assertions. `node:assert` is not used, because it is among the things under test.

import type { D1Database, KVNamespace } from "@cloudflare/workers-types";

export interface Env {
  DB: D1Database;
  KV: KVNamespace;
}

interface Test {
  title: string;
  body(env: Env): unknown;
}

const files = new Map<string, Test[]>();
let loading: Test[] = [];

export function test(title: string, body: Test["body"]): void {
  loading.push({ title, body });
}

/** Returns the tests that `load` declares. A module is evaluated only once, so they are cached. */
export async function collect(name: string, load: () => Promise<unknown>): Promise<Test[]> {
  if (!files.has(name)) {
    loading = [];
    await load();
    files.set(name, loading);
  }
  return files.get(name) ?? [];
}

/** Marks an intended difference from workerd, and returns this runtime's value. */
export function differs<C, W>(values: { reason: string; coracle: C; workerd: W }): C | W {
  return navigator.userAgent.includes("Coracle") ? values.coracle : values.workerd;
}

/** Compares by structure. Binary data must have the same class and bytes, and arrays must be of the app's realm. */
export function equal(actual: unknown, expected: unknown): void {
  if (show(actual) !== show(expected)) throw new Error(`expected ${show(expected)}, but got ${show(actual)}`);
}

/** Returns the result of `action`, or the name of its error. */
export async function outcome(action: () => unknown): Promise<unknown> {
  try {
    return await action();
  } catch (error) {
    return (error as Error).name;
  }
}

/** Asserts that `action` throws or rejects. `expected` is the error's name or code, or matches its message. */
export async function fails(action: () => unknown, expected: string | RegExp): Promise<void> {
  try {
    await action();
  } catch (error) {
    const { name, code, message } = error as Error & { code?: unknown };
    if (typeof expected === "string" ? name === expected || code === expected : expected.test(message)) return;
    throw new Error(`expected ${expected}, but ${action} failed with ${name}: ${message}`);
  }
  throw new Error(`expected ${expected}, but ${action} succeeded`);
}

export function sleep(milliseconds: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}

export function utf8(text: string): Uint8Array<ArrayBuffer> {
  return new TextEncoder().encode(text);
}

export function hex(data: ArrayBuffer | Uint8Array): string {
  return new Uint8Array(data).toHex();
}

function show(value: unknown): string {
  if (typeof value === "string") return JSON.stringify(value);
  if (typeof value !== "object" || value === null) return String(value);
  if (value instanceof ArrayBuffer || value instanceof Uint8Array) return `${value.constructor.name}(${hex(value)})`;
  if (value instanceof Map) return `Map(${show([...value])})`;

  const prototype = Object.getPrototypeOf(value);
  if (prototype === Array.prototype) return `[${(value as unknown[]).map(show).join(", ")}]`;
  if (prototype !== Object.prototype) throw new Error(`cannot compare ${Object.prototype.toString.call(value)}`);

  // workerd's dictionaries have a property for each absent member.
  const members = Object.entries(value).filter(([, member]) => member !== undefined);
  const shown = members.map(([key, member]) => `${key}: ${show(member)}`);
  return `{${shown.sort().join(", ")}}`;
}
