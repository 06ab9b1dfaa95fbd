// The parts of KV that a Worker cannot observe, or only by waiting: the stored format and expiry.

import assert from "node:assert/strict";
import { test } from "node:test";
import { importGuest } from "./support.js";

/** An entry as the first version of the format stores it. It must stay readable. */
const SAMPLE_V1 = '\0coracle-kv-1\n{"expiration":4102444800,"metadata":{"note":"a\\nb"}}\nfirst\nsecond';

/** @type {Map<string, Uint8Array>} */
const stored = new Map();
const bucket = {
  get: stored.get.bind(stored),
  set: stored.set.bind(stored),
  delete: stored.delete.bind(stored),
  /** Returns one key per page, in insertion order. */
  listKeys(cursor = "0") {
    const next = Number(cursor) + 1;
    return { keys: [...stored.keys()].slice(next - 1, next), cursor: next < stored.size ? String(next) : undefined };
  },
};
/** @type {typeof import("../guest/kv.ts")} */
const { KVNamespace } = importGuest("kv.ts", { open: () => bucket });
const kv = new KVNamespace("default");
const storedText = (/** @type {string} */ key) => new TextDecoder().decode(stored.get(key));

test.beforeEach(() => stored.clear());

test("a plain value is stored as its bytes", async () => {
  await kv.put("key", new Response('{"a":1}').body);

  assert.equal(storedText("key"), '{"a":1}');
});

test("metadata and the expiration are stored with the value, as in the sample", async () => {
  await kv.put("key", "first\nsecond", { expiration: 4102444800, metadata: { note: "a\nb" } });

  assert.equal(storedText("key"), SAMPLE_V1);
  const expected = { value: "first\nsecond", metadata: { note: "a\nb" }, cacheStatus: null };
  assert.deepEqual(await kv.getWithMetadata("key"), expected);
});

test("a value that looks like a stored entry is returned unchanged", async () => {
  await kv.put("key", SAMPLE_V1);

  assert.equal(await kv.get("key"), SAMPLE_V1);
});

test("an expired key is hidden", async (context) => {
  await kv.put("key", "value", { expirationTtl: 60 });
  const now = Date.now() + 62_000;
  context.mock.method(Date, "now", () => now);

  assert.equal(await kv.get("key"), null);
  assert.deepEqual((await kv.list()).keys, []);
});

test("list keeps a value that another instance puts over an expired one", async (context) => {
  await kv.put("key", "old", { expirationTtl: 60 });
  const now = Date.now() + 365 * 86_400_000;
  context.mock.method(Date, "now", () => now);
  context.mock.method(bucket, "get", (/** @type {string} */ key) => {
    const value = stored.get(key);
    stored.set(key, new TextEncoder().encode("new"));
    return value;
  });

  await kv.list();
  assert.equal(storedText("key"), "new");
});
