import assert from "node:assert/strict";
import { test } from "node:test";
import { checkBundle, checkManifest } from "../builder/compatibility.js";
import { ADAPTER, writeProject } from "./support.js";

const SERVER = 'import { serve } from "@hono/node-server";\nconst todos = [];\n';

/** @param {string} source */
const check = (source) => checkBundle(writeProject({ "index.ts": source }), ADAPTER);

test("a database driver is unsupported before it is installed", () => {
  const request = writeProject({ "package.json": '{"dependencies": {"hono": "4", "pg": "8"}}' });
  assert.throws(() => checkManifest(request), { message: "pg needs sockets", unsupported: true });
});

test("only a built-in that needs an operating system is unsupported", () => {
  checkManifest(writeProject({ "index.ts": 'import path from "path";\nimport type { Server } from "node:http";' }));

  const request = writeProject({ "index.ts": 'import { readFile } from "node:fs/promises";' });
  assert.throws(() => checkManifest(request), { message: /node:fs\/promises/, unsupported: true });
});

test("an import that a build only warns of is unsupported", async () => {
  const message = "index.ts:1 needs the Node.js built-in node:fs, which is not available";
  await assert.rejects(check('export default { fetch: () => import("node:fs") };'), { message, unsupported: true });
});

test("a package is unsupported if it needs sockets, or files in a Node.js server", async () => {
  const checkWith = (/** @type {string} */ index, /** @type {string} */ library) =>
    checkBundle(writeProject({ "index.ts": index, "node_modules/library/index.js": library }), ADAPTER);
  const worker = 'import fetch from "library"; export default { fetch };';
  const server = `${SERVER}import fetch from "library"; serve({ fetch });`;
  const files = 'const fs = require("fs");\nmodule.exports = () => fs.readFileSync("a");';
  const sockets = 'const net = require("net");\nmodule.exports = () => net.connect(1);';

  await checkWith(worker, files);
  await assert.rejects(checkWith(server, files), { message: /library, which needs .* node:fs/, unsupported: true });
  await assert.rejects(checkWith(worker, sockets), { message: /library, which needs .* node:net/, unsupported: true });
});

test("a Node.js server is unsupported only if it changes its globals", async () => {
  await check(`${SERVER}serve({ fetch: () => Response.json(todos) });`);

  const stateful = check(`${SERVER}serve({ fetch() { todos.push(1); } });`);
  await assert.rejects(stateful, { message: /^index.ts:3 keeps state in todos/, unsupported: true });
});
