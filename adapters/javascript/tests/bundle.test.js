import assert from "node:assert/strict";
import { test } from "node:test";
import { build, load } from "./support.js";

const LIBRARY = { "node_modules/library/index.js": "\nexport function call(callback) {\n  return callback();\n}\n" };

test("an edit and a new file leave the dependency layer unchanged", async () => {
  const index = 'import { call } from "library"; import "./other.ts"; export default call(() => Buffer.from("a"));';
  const before = await build({ ...LIBRARY, "index.ts": index, "other.ts": "" });
  const after = await build({
    ...LIBRARY,
    "index.ts": `import "./first.ts";\n${index}`,
    "first.ts": "console.log(1);",
    "other.ts": "console.log(2);",
  });

  assert.deepEqual(after.layers[0], before.layers[0]);
  assert.doesNotMatch(after.layers[1]?.["/coracle/source.js"] ?? "", /callback/);
});

test("a stack trace has the original files and lines, and the cause", async () => {
  const { app, formatError } = await load({
    ...LIBRARY,
    "index.ts":
      'import { fail } from "./é/fail.ts";\nimport { call } from "library";\n\nexport const run = () => call(fail);',
    "é/fail.ts":
      'type T = 1;\nconst page = `a\nb`;\n\nexport function fail() {\n  throw new Error(page, { cause: "why" });\n}',
  });

  assert.throws(app.run, (error) => {
    const expected = "Error: a\nb\n    at é/fail.ts:6\n    at library/index.js:3\n    at index.ts:4\ncaused by why";
    assert.equal(formatError(error), expected);
    return true;
  });
});

test("modules are loaded as by wrangler", async () => {
  const { app } = await load({
    "tsconfig.json": JSON.stringify({ compilerOptions: { paths: { "@/*": ["./*"] }, jsxFactory: "h" } }),
    "node_modules/host/package.json": JSON.stringify({ exports: { node: "./no.js", workerd: "./yes.js" } }),
    "node_modules/host/yes.js": 'export default "workerd";',
    "view.tsx": "const h = (tag: string) => tag; export default <p />;",
    "data.json": '\ufeff{"a": 1}',
    "query.sql": "SELECT 1",
    "blob.bin": Uint8Array.of(0, 255),
    "index.ts": `import host from "host"; import data from "@/data.json"; import sql from "./query.sql";
      import blob from "./blob.bin";
      const view = (await import("./view.tsx")).default;
      export default JSON.stringify([host, data.a, sql, blob instanceof ArrayBuffer, [...new Uint8Array(blob)], view,
        import.meta.url, import.meta.main]);`,
  });

  assert.deepEqual(JSON.parse(app.default), [
    "workerd",
    1,
    "SELECT 1",
    true,
    [0, 255],
    "p",
    "file:///app/index.ts",
    true,
  ]);
});

test("Unicode property escapes are expanded for the engine", async () => {
  const { app } = await load({
    "index.ts": String.raw`export const patterns = [/^\p{L}+$/u, /^[\p{L}_]+$/iu,
        new RegExp("^[^\\P{Lu}\\d]\\p{Ll}$", "u"), /^[\p{L}--[a-z]]+$/v];
      export const isNative = patterns[0].constructor === RegExp && patterns[0] instanceof RegExp;`,
  });

  for (const pattern of app.patterns) {
    assert.doesNotMatch(pattern.source, /\\p/i);
    assert.ok(pattern.test("Éß"));
    assert.ok(!pattern.test("É1"));
  }
  assert.ok(app.isNative);
});

test("errors name the file and line", async () => {
  await assert.rejects(build({ "index.ts": "\nlet = = 1" }), {
    message: 'index.ts:2: unexpected "="',
    unsupported: false,
  });
  await assert.rejects(build({ "index.ts": 'import "absent";' }), {
    message: 'index.ts:1: could not resolve "absent": add its package to package.json',
  });
  await assert.rejects(build({}), /the entry module index.ts is not a file/);
});
