// Builds a JavaScript or TypeScript project. Reads the client's request from stdin, and writes the result to stdout.

import { readFileSync } from "node:fs";
import { buildApp } from "./app.js";
import { checkBundle, checkManifest } from "./compatibility.js";
import { BuildError } from "./errors.js";
import { cachedEngine, cachedToolchain, prebuiltEngineName } from "./toolchain.js";

const MIN_NODE_VERSION = 20;

/** @param {import("./app.js").Request} request */
async function run(request) {
  if (Number.parseInt(process.versions.node, 10) < MIN_NODE_VERSION) {
    throw new BuildError(`Node.js ${process.versions.node} is too old: install version ${MIN_NODE_VERSION} or later`);
  }

  const action = request.action ?? "wasm";
  if (action === "wasm") return build(request);
  if (action === "check") return check(request);
  if (action === "engine") return { engine: await cachedEngine(request.cache), name: prebuiltEngineName() };
  throw new BuildError(`the JavaScript builder has no action "${action}"`);
}

/** @param {import("./app.js").Request} request */
async function check(request) {
  checkManifest(request);
  // A static site has no entry module.
  if (!request.entry) return {};
  if (!request.installed) return { needs_packages: true };

  await checkBundle(request, await cachedToolchain(request.cache));
  return {};
}

/** @param {import("./app.js").Request} request */
async function build(request) {
  const toolchain = await cachedToolchain(request.cache);
  // The app comes first, so that its errors do not wait for the engine.
  const app = await buildApp(request, toolchain);
  return { component: await cachedEngine(request.cache, request.release_files), ...app };
}

try {
  console.log(JSON.stringify(await run(JSON.parse(readFileSync(0, "utf8")))));
} catch (error) {
  if (!(error instanceof BuildError)) throw error;
  console.log(JSON.stringify({ error: error.message, unsupported: error.unsupported }));
}
