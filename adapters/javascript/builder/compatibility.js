// The action `check`: decides whether a project can run as Wasm. Unlike a build, it assumes that all code runs.

import { existsSync, readFileSync } from "node:fs";
import { resolve } from "node:path";
import { bundle } from "./bundle.js";
import { checkImports } from "./check-imports.js";
import { checkSource } from "./check-source.js";
import { BuildError, UnsupportedError } from "./errors.js";
import { isHandwritten, isSource, Project } from "./project.js";
import { NODE_FRAMEWORKS, SOCKET_CLIENTS, WEBSOCKET_SERVERS } from "./substitutions.js";
import { isSystemBuiltin } from "./unenv.js";

/** @type {[string[], string][]} */
const INCOMPATIBLE_PACKAGES = [
  [NODE_FRAMEWORKS, "needs Node.js's HTTP server"],
  [[...WEBSOCKET_SERVERS, "ws"], "needs WebSockets"],
  [["@prisma/client", "argon2", "better-sqlite3", "canvas", "sharp", "sqlite3"], "has native code"],
  [SOCKET_CLIENTS, "needs sockets"],
  [["cron", "node-cron", "node-schedule"], "runs jobs in the background"],
];

const STATIC_IMPORT = /^import\s+(?!type\b)(?:[\w\s{},*$]+\sfrom\s*)?["']([^"']+)["']/gm;
/** esbuild writes top-level variables with `var`, and indents everything else. */
const TOP_LEVEL_STATE = /^var (\w+) = (?:\[|\{|\d|(?:\/\* @__PURE__ \*\/ )?new (?:Map|Set)\b)/;

/**
 * Throws for what package.json and the entry module show, without the toolchain or the project's packages.
 * @param {import("./app.js").Request} request
 */
export function checkManifest({ project, entry }) {
  const read = (/** @type {string} */ path) =>
    existsSync(resolve(project, path)) ? readFileSync(resolve(project, path), "utf8").trim() : "";

  const dependencies = parseDependencies(read("package.json"));
  for (const [names, reason] of INCOMPATIBLE_PACKAGES) {
    const name = names.find((name) => dependencies.includes(name));
    if (name) throw new UnsupportedError(`${name} ${reason}`);
  }

  // A package can provide a built-in's name, but not with the prefix.
  for (const [, specifier = ""] of entry && isHandwritten(entry) ? read(entry).matchAll(STATIC_IMPORT) : []) {
    if (isSystemBuiltin(specifier) && !dependencies.includes(specifier)) {
      throw new UnsupportedError(`${entry} needs the Node.js built-in ${specifier}`);
    }
  }
}

/**
 * Throws for what a build of the app would reject, or warn that it fails if it runs.
 * @param {import("./app.js").Request} request
 * @param {string} toolchain
 */
export async function checkBundle(request, toolchain) {
  const project = new Project(request, toolchain);
  try {
    const output = await bundle(project);
    const imports = checkImports(project, output);
    const { warnings, skipped } = checkSource(project, output);
    const [problem] = [...imports, ...warnings, ...skipped.map(({ problem }) => problem), ...serverState(output)];
    if (problem) throw new UnsupportedError(problem);
  } catch (error) {
    // The rest of the message has further causes, and remedies for a Wasm build.
    if (error instanceof UnsupportedError) throw new UnsupportedError(error.message.split(/\n|; |(?<!\d): /)[0]);
    throw error;
  }
}

/** @param {string} manifest */
function parseDependencies(manifest) {
  try {
    return Object.keys(JSON.parse(manifest || "{}").dependencies ?? {});
  } catch (error) {
    throw new BuildError(`package.json is invalid: ${error instanceof Error ? error.message : error}`);
  }
}

/**
 * Describes the globals that the functions of a Node.js or Bun server change. Workers are written for many instances.
 * @param {import("./bundle.js").Bundle} bundle
 */
function serverState({ lines, included }) {
  const source = included.has("shim:serve") ? lines.filter(({ module }) => isSource(module)) : [];
  const names = source.flatMap(({ text }) => TOP_LEVEL_STATE.exec(text)?.[1] ?? []);

  return names.flatMap((name) => {
    const change = String.raw`\.(?:push|unshift|splice|set|add)\(|\+\+|(?:\[.*\])? \+?= `;
    const write = new RegExp(String.raw`^\s.*(?<![\w.]|const |let )(?:\+\+${name}\b|${name}(?:${change}))`);
    const origin = source.find(({ text }) => write.test(text))?.origin;
    return origin ? `${origin.file}:${origin.line + 1} keeps state in ${name}, and instances share no memory` : [];
  });
}
