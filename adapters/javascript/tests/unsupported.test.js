import assert from "node:assert/strict";
import { test } from "node:test";
import { build, load } from "./support.js";

const USES_LIBRARY = { "index.ts": '// "library"\nimport library from "library";\nexport default library;' };
const LIBRARY = "node_modules/library/index.js";

/** @type {[string, import("./support.js").Files, RegExp][]} */
const REJECTED = [
  [
    "a subprocess",
    { "index.ts": '\nimport { execSync } from "child_process"; execSync("date");' },
    /^index.ts:2 needs the Node.js built-in node:child_process,/,
  ],
  [
    "a socket",
    { "index.ts": 'import net from "node:net"; export default () => net.connect(1);' },
    /^index.ts:1 needs the Node.js built-in node:net,/,
  ],
  [
    "a database driver of a dependency",
    { ...USES_LIBRARY, [LIBRARY]: 'const pg = require("pg");\nmodule.exports = () => new pg.Client();' },
    /^index.ts:2 imports library, which needs pg and its sockets/,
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
  [
    "a worker thread",
    { "index.ts": 'const { Worker } = require("worker_threads");' },
    /^index.ts:1 needs worker threads/,
  ],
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
    { "index.ts": 'export * from "./generated/prisma"; import { connect } from "net"; connect();' },
    /^index.ts:1 needs the Node.js built-in node:net.*\n.*npx prisma generate/,
  ],
];

for (const [name, files, message] of REJECTED) {
  test(`${name} fails the build`, () => assert.rejects(build(files), { message, unsupported: true }));
}

/** @type {[string, import("./support.js").Files][]} */
const ACCEPTED = [
  ["a database driver in a try block", { [LIBRARY]: 'try { require("pg"); } catch { module.exports = "ok"; }' }],
  [
    "a built-in that is only a file's name",
    { [LIBRARY]: 'export { default } from "./fs.node";', "node_modules/library/fs.node.js": 'export default "ok";' },
  ],
  ["sockets in a function", { [LIBRARY]: 'module.exports = "ok"; exports.open = () => require("net").connect();' }],
  ["a dynamic import of a driver", { [LIBRARY]: 'export default await import("pg").catch(() => "ok");' }],
  ["files", { [LIBRARY]: 'import fs from "fs"; export default fs.existsSync("a") || "ok";' }],
  ["a portable part of node:net", { [LIBRARY]: 'import { isIP } from "net"; export default isIP("a") || "ok";' }],
  [
    "a built-in that the browser field disables",
    {
      [LIBRARY]: 'module.exports = require("fs").open || require("crypto").createHash || "ok";',
      "node_modules/library/package.json": '{"browser": {"fs": false, "crypto": false}}',
    },
  ],
];

for (const [name, files] of ACCEPTED) {
  test(`a dependency with ${name} is accepted`, async () => {
    const { app, warnings } = await load({ ...USES_LIBRARY, ...files });

    assert.equal(app.default, "ok");
    assert.deepEqual(warnings, []);
  });
}

test("features that fail only when they run are warnings", async () => {
  const { warnings } = await build({
    "index.ts": `import fs from "node:fs"; export const read = () => fs.readFileSync("a");
      export const run = () => import("node:child_process");
      export const split = () => new Intl.Segmenter();
      export const page = \`<script>
        new WebSocket("/")</script>\`;`,
  });

  const remedy = 'which is not available; using it fails, unless you set target = "linux" in coracle.toml';
  assert.deepEqual(warnings, [
    `index.ts:1 needs the Node.js built-in node:fs, ${remedy}`,
    `index.ts:2 needs the Node.js built-in node:child_process, ${remedy}`,
    "index.ts:3 uses a part of Intl other than Collator, DateTimeFormat and NumberFormat, which the engine does not have",
  ]);
});

test("the output of a framework's build is checked like a package", async () => {
  const output = 'import { spawn } from "node:child_process"; export default [spawn, () => WebAssembly.compile()];';
  const { warnings } = await build({ "dist/index.js": output }, { entry: "dist/index.js" });

  assert.deepEqual(warnings, []);
});

test("dropping a table in top-level code fails the build", async () => {
  const built = build({
    "index.ts": `import { env } from "cloudflare:workers";
      export const reset = () => env.DB.exec("DROP TABLE notes");
      await env.DB.exec("DROP TABLE IF EXISTS notes");`,
  });

  await assert.rejects(built, { message: "index.ts:3 deletes rows in every new instance: move it to a migration" });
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

test("import.meta.env has the container's variables and Vite's constants", async () => {
  const source = `const { PROD, LOGIN } = import.meta.env;
    export default [import.meta.env.MODE, import.meta.env.TOKEN, import.meta.env?.TOKEN, PROD, LOGIN].join();`;

  const { app, warnings } = await load({ "index.ts": source }, {}, { TOKEN: "secret", LOGIN: "on", MODE: "other" });

  assert.equal(app.default, "production,secret,secret,true,on");
  assert.deepEqual(warnings, []);
});

test("getConnInfo is skipped", async () => {
  const { skipped } = await build({
    "index.ts": 'import { getConnInfo } from "hono/bun";\nexport default (c) => getConnInfo(c).remote.address;',
  });

  assert.deepEqual(
    skipped.map(({ name, problem }) => [name, problem.split(",")[0]]),
    [["getConnInfo", "index.ts:2 calls getConnInfo"]],
  );
});

test("an import that needs Vite or wrangler's rules fails the build", async () => {
  const importing = (/** @type {string} */ path) =>
    build({ "index.ts": `export { default } from "${path}";`, "a.js": "export default 1;", "a.md": "" });

  await assert.rejects(importing("./a.js?raw"), { message: /^index.ts:1: the import .\/a.js\?raw needs Vite/ });
  await assert.rejects(importing("./a.md"), { message: /^index.ts:1: .* wrangler's rules do not apply/ });
});
