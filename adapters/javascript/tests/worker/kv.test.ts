import { differs, equal, fails, outcome, test, utf8 } from "./harness.ts";

const EXPIRATION = 2_000_000_000;

test("a value is read as any type", async ({ KV }) => {
  await KV.put("types", new Response('{"a":1}').body as never);

  equal(await KV.get("types", "json"), { a: 1 });
  equal(await KV.get("types", { type: "arrayBuffer" }), utf8('{"a":1}').buffer);
  equal(await new Response((await KV.get("types", "stream")) as never).text(), '{"a":1}');
  equal(
    await KV.get(["types", "absent"]),
    new Map([
      ["types", '{"a":1}'],
      ["absent", null],
    ]),
  );
});

test("metadata and the expiration are kept until the next write", async ({ KV }) => {
  const metadata = { note: "a\nb" };
  await KV.put("metadata", "first\nsecond", { expiration: EXPIRATION, metadata });
  equal(await KV.getWithMetadata("metadata"), { value: "first\nsecond", metadata, cacheStatus: null });
  equal((await KV.list({ prefix: "metadata" })).keys, [{ name: "metadata", expiration: EXPIRATION, metadata }]);

  await KV.put("metadata", "third");
  equal((await KV.list({ prefix: "metadata" })).keys, [{ name: "metadata" }]);
});

test("a deleted key is absent", async ({ KV }) => {
  await KV.put("deleted", "value");
  await KV.delete("deleted");

  equal(await KV.getWithMetadata("deleted"), { value: null, metadata: null, cacheStatus: null });
});

test("list pages through a prefix in order", async ({ KV }) => {
  for (const key of ["page/é", "pages", "page/1", "page/ü"]) await KV.put(key, "");

  const first = await KV.list({ prefix: "page/", limit: 2 });
  equal(first.keys, [{ name: "page/1" }, { name: "page/é" }]);
  const second = await KV.list({ prefix: "page/", limit: 1, cursor: first.list_complete ? null : first.cursor });
  equal(second, { keys: [{ name: "page/ü" }], list_complete: true, cacheStatus: null });
});

test("invalid writes store nothing", async ({ KV }) => {
  await fails(() => KV.put("invalid", { a: 1 } as never), "TypeError");
  await fails(() => KV.put("", "value"), /Key name cannot be empty/);
  await fails(() => KV.put("invalid", "value", { expiration: 1 }), /Invalid expiration of 1/);
  equal(await KV.get("invalid"), null);
});

test("a key can expire in less than a minute", async ({ KV }) => {
  const result = await outcome(() => KV.put("brief", "value", { expirationTtl: 30 }).then(() => KV.get("brief")));

  equal(result, differs({ reason: "the store has no caches to outlast", coracle: "value", workerd: "Error" }));
});
