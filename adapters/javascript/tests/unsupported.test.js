import assert from "node:assert/strict";
import { test } from "node:test";
import { build, load } from "./support.js";

const USES_LIBRARY = { "index.ts": '// "library"\nimport library from "library";\nexport default library;' };
const LIBRARY = "node_modules/library/index.js";

/** @type {[string, import("./support.js").Files, RegExp][]} */
const REJECTED = [
  [
    "a built-in",
    { "index.ts": '\nimport { readFileSync } from "fs"; readFileSync("a");' },
    /^index.ts:2 needs the Node.js built-in node:fs,/,
  ],
  [
    "a built-in of an indirect dependency",
    {
      ...USES_LIBRARY,
      [LIBRARY]: 'module.exports = require("inner");',
      "node_modules/inner/index.js": '(function () { require("node:net"); }).call(this);',
    },
    /^index.ts:2 imports library, whose dependency inner needs the Node.js built-in node:net,/,
  ],
  [
    "a native addon",
    { ...USES_LIBRARY, [LIBRARY]: 'require("fs");', "node_modules/library/binding.gyp": "{}" },
    /^index.ts:2 imports library, which is a native addon/,
  ],
  ["a Wasm module", { "index.ts": 'export { default } from "./a.wasm";' }, /needs the WebAssembly module .\/a.wasm/],
  [
    "a Wasm module behind a package's exports",
    {
      ...USES_LIBRARY,
      "node_modules/library/package.json": '{"exports": "./a.wasm"}',
      "node_modules/library/a.wasm": "",
    },
    /^index.ts:2 needs the WebAssembly module library\/a.wasm/,
  ],
  ["a worker thread", { "index.ts": 'require("worker_threads") as unknown;' }, /^index.ts:1 needs worker threads/],
  ["Express", { "index.ts": 'import express from "express"; express();' }, /needs express, which runs only on Node/],
  [
    "a Durable Object",
    { "index.ts": 'import { DurableObject } from "cloudflare:workers"; export class A extends DurableObject {}' },
    /^index.ts:1 needs Durable Objects/,
  ],
  [
    "WebSocketPair",
    { "index.ts": "\nexport default () => new WebSocketPair();" },
    /^index.ts:2 needs WebSocket upgrades/,
  ],
  [
    "upgradeWebSocket",
    { "index.ts": 'import { upgradeWebSocket } from "hono/bun"; upgradeWebSocket();' },
    /^index.ts:1 needs WebSocket upgrades/,
  ],
  [
    "serveStatic without assets",
    { "index.ts": 'import { serveStatic } from "hono/bun"; serveStatic();' },
    /set assets.directory in coracle.toml/,
  ],
  [
    "a missing export of a built-in",
    { ...USES_LIBRARY, [LIBRARY]: 'import { createSign } from "crypto"; export default createSign;' },
    /^index.ts:2 imports library, which needs createSign of node:crypto/,
  ],
  ["an API of Bun", { "index.ts": 'import { sql } from "bun"; sql();' }, /^index.ts:1 needs { sql } from "bun"/],
  [
    "a native addon whose tooling has unresolved imports",
    {
      ...USES_LIBRARY,
      [LIBRARY]: 'require("fs"); exports.publish = () => require("aws-sdk"); require("./absent");',
      "node_modules/library/binding.gyp": "{}",
    },
    /^index.ts:2 imports library, which is a native addon, and a component cannot load one$/,
  ],
  [
    "a package for Durable Objects",
    {
      ...USES_LIBRARY,
      [LIBRARY]:
        'import { DurableObject, exports } from "cloudflare:workers"; export default [exports, DurableObject];',
    },
    /^index.ts:2 imports library, which needs Durable Objects/,
  ],
  [
    "a Prisma client that is not generated",
    { "index.ts": 'export * from "./generated/prisma"; export * from "@/generated/prisma/client";' },
    /^index.ts:1: could not resolve "[^"]+": `build.command = "npx prisma generate"` .* cannot load[^\n]*$/,
  ],
  [
    "a built-in beside a Prisma client",
    { "index.ts": 'export * from "./generated/prisma"; export { connect } from "net";' },
    /^index.ts:1 needs the Node.js built-in node:net.*\n.*npx prisma generate/,
  ],
  ["Brotli", { "index.ts": 'export { brotliCompress } from "zlib";' }, /needs brotliCompress of node:zlib/],
];

for (const [name, files, message] of REJECTED) {
  test(`${name} fails the build`, () => assert.rejects(build(files), { message, unsupported: true }));
}

/** @type {[string, import("./support.js").Files][]} */
const ACCEPTED = [
  ["in a try block", { [LIBRARY]: 'try { require("fs"); } catch { module.exports = "ok"; }' }],
  [
    "that is only a file's name",
    { [LIBRARY]: 'export { default } from "./fs.node";', "node_modules/library/fs.node.js": 'export default "ok";' },
  ],
  ["in a function", { [LIBRARY]: 'module.exports = "ok"; exports.read = () => require("fs");' }],
  ["imported dynamically", { [LIBRARY]: 'export default await import("node:fs").catch(() => "ok");' }],
  ["that is unused", { [LIBRARY]: 'import fs from "fs"; export const read = () => fs; export default "ok";' }],
  [
    "below an optional dependency",
    {
      [LIBRARY]: 'try { require("inner"); } catch { module.exports = "ok"; }',
      "node_modules/inner/index.js": 'require("fs");',
    },
  ],
  [
    "that the browser field disables",
    {
      [LIBRARY]: 'module.exports = require("fs").open || require("crypto").createHash || "ok";',
      "node_modules/library/package.json": '{"browser": {"fs": false, "crypto": false}}',
    },
  ],
];

for (const [name, files] of ACCEPTED) {
  test(`a dependency's built-in ${name} is accepted`, async () => {
    const { app, warnings } = await load({ ...USES_LIBRARY, ...files });

    assert.equal(app.default, "ok");
    assert.deepEqual(warnings, []);
  });
}

test("features that fail only when they run are warnings", async () => {
  const { warnings } = await build({
    "index.ts": `import crypto from "node:crypto";
      export const read = () => import("node:fs");
      export const format = () => new Intl.NumberFormat();
      export const sign = () => crypto.createSign("sha256");
      export const page = \`<script>
        new WebSocket("/")</script>\`;`,
  });

  assert.deepEqual(warnings, [
    "a part of index.ts calls crypto.createSign(), which the engine does not have",
    "index.ts:2 needs the Node.js built-in node:fs, which is not available; the import fails if it runs",
    "index.ts:3 uses Intl, which the engine does not have",
  ]);
});

test("dropping a table in top-level code is a warning", async () => {
  const { warnings } = await build({
    "index.ts": `import { env } from "cloudflare:workers";
      export const reset = () => env.DB.exec("DROP TABLE notes");
      await env.DB.exec("DROP TABLE IF EXISTS notes");`,
  });

  assert.deepEqual(warnings, ["index.ts:3 deletes rows in every new instance: move it to a migration"]);
});

test("a dependency's dynamic import of sockets is a warning", async () => {
  const { warnings } = await build({
    ...USES_LIBRARY,
    [LIBRARY]: 'export default () => import("cloudflare:sockets");',
  });

  assert.match(warnings.join(), /^index.ts:2 imports library, which needs cloudflare:sockets/);
});

test("a style sheet is imported as a string, also with ?raw", async () => {
  const { app, warnings } = await load({
    "index.ts": 'import "./a.css"; import a from "./a.css"; import b from "./a.css?raw"; export default a + b;',
    "a.css": "p{}",
  });

  assert.equal(app.default, "p{}p{}");
  assert.match(warnings.join(), /^index.ts:1: ignoring this import because "a.css"/);
});

test("a variable in import.meta.env is a warning", async () => {
  const { warnings } = await build({
    "index.ts": "export const mode = import.meta.env.MODE;\nexport const token = import.meta.env.TOKEN;",
  });

  assert.deepEqual(warnings, ["index.ts:2 reads a variable of import.meta.env, which is undefined: use process.env"]);
});

test("an import that needs Vite or wrangler's rules fails the build", async () => {
  const importing = (/** @type {string} */ path) =>
    build({ "index.ts": `export { default } from "${path}";`, "a.js": "export default 1;", "a.md": "" });

  await assert.rejects(importing("./a.js?raw"), { message: /^index.ts:1: the import .\/a.js\?raw needs Vite/ });
  await assert.rejects(importing("./a.md"), { message: /^index.ts:1: .* wrangler's rules do not apply/ });
});
