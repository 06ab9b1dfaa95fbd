// Builds projects with the real builder, and runs the guest's modules on Node.js in place of the engine.

import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join, relative } from "node:path";
import { fileURLToPath } from "node:url";
import vm from "node:vm";
import esbuild from "esbuild";
import { buildApp } from "../builder/app.js";

/** @typedef {Record<string, string | Uint8Array>} Files */

export const ADAPTER = fileURLToPath(new URL("..", import.meta.url));
const WEB_GLOBALS = /** @type {const} */ ([
  "AbortController",
  "AbortSignal",
  "Headers",
  "ReadableStream",
  "Request",
  "Response",
  "TextDecoder",
  "TextEncoder",
  "TransformStream",
  "URL",
  "WritableStream",
  "atob",
  "btoa",
  "clearInterval",
  "clearTimeout",
  "console",
  "crypto",
  "performance",
  "queueMicrotask",
  "setInterval",
  "setTimeout",
]);

const scratch = mkdtempSync(join(tmpdir(), "coracle tést-"));
process.on("exit", () => rmSync(scratch, { recursive: true }));

export function temporaryDirectory() {
  return mkdtempSync(join(scratch, "project-"));
}

/**
 * Writes a project whose entry module is `index.ts`, and returns the request for its build.
 * @param {Files} files
 * @param {Partial<import("../builder/app.js").Request>} [options]
 */
export function writeProject(files, options) {
  const project = temporaryDirectory();
  for (const [path, contents] of Object.entries(files)) {
    mkdirSync(dirname(join(project, path)), { recursive: true });
    writeFileSync(join(project, path), contents);
  }

  const defaults = { entry: "index.ts", has_messages: false, crons: [], cron_labels: {}, bindings: {} };
  return { project, cache: "", output: temporaryDirectory(), ...defaults, ...options };
}

/**
 * Builds a project, and returns the contents of its layers.
 * @param {Files} files
 * @param {Partial<import("../builder/app.js").Request>} [options]
 */
export async function build(files, options) {
  const request = writeProject(files, options);
  const { layers, sources, ...findings } = await buildApp(request, ADAPTER);
  const read = (/** @type {Record<string, string>} */ layer) =>
    Object.fromEntries(Object.entries(layer).map(([path, file]) => [`/${path}`, readFileSync(file, "utf8")]));
  return { layers: layers.map(read), sources: sources.map((path) => relative(request.project, path)), ...findings };
}

/** @type {string | undefined} */
let loaderCode;

/**
 * Builds a project, and loads it in a context without the globals of Node.js.
 * @param {Files} files
 * @param {Partial<import("../builder/app.js").Request>} [options]
 * @param {object} [env]
 */
export async function load(files, options, env = {}) {
  const { layers, warnings } = await build(files, options);
  const image = Object.assign({}, ...layers);

  const globals = Object.fromEntries(WEB_GLOBALS.map((name) => [name, globalThis[name]]));
  const context = { ...globals, process: { env }, [Symbol.for("coracle.env")]: env };
  loaderCode ??= bundleGuest("loader.ts");
  /** @type {typeof import("../guest/loader.ts")} */
  const loader = vm.runInNewContext(`globalThis.self = globalThis; ${loaderCode}; guest`, context);

  const app = /** @type {any} */ (await loader.loadApp((path) => image[path]));
  return { app, formatError: loader.formatError, warnings };
}

/**
 * Evaluates a module of the guest with a fake of the host's interfaces.
 * @param {string} file
 * @param {object} host
 */
export function importGuest(file, host) {
  return new Function("require", `${bundleGuest(file)}; return guest`)(() => host);
}

/** @param {string} file */
export function bundleGuest(file) {
  const entryPoints = [join(ADAPTER, "guest", file)];
  const external = ["wasi:*", "fermyon:*", "../host/bindings.ts", "../host/files.ts"];
  const { outputFiles } = esbuild.buildSync({ entryPoints, external, bundle: true, write: false, globalName: "guest" });
  return outputFiles[0]?.text ?? "";
}
