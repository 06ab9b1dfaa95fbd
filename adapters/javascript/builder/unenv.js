// unenv, which provides the Node.js built-ins without a shim, as in wrangler. What it lacks throws when it is called.

import { existsSync } from "node:fs";
import { join } from "node:path";

/** @typedef {"sockets" | "processes" | "database" | "files" | "client"} SystemNeed */

const NAMED_IMPORTS = /\{([^{}]*)\}\s*from\s*["']([^"']+)["']/g;
const EXPORTS = /^export (?:(?:async )?(?:const|function\*?|class) (\w+)|(?:const )?\{([^}]*)\})/gm;
const NOT_IMPLEMENTED = /`\[unenv\] \$\{name\} is not implemented yet!`/g;
const NOT_AVAILABLE = `name + ' is not available as Wasm: to run on Node.js, set target = "linux" in coracle.toml'`;

/**
 * The built-ins that need an operating system. Some also have portable exports, so a pattern finds the others.
 * @type {Record<string, [SystemNeed, RegExp?]>}
 */
const SYSTEM_BUILTINS = {
  child_process: ["processes"],
  cluster: ["processes"],
  dgram: ["sockets"],
  dns: ["client"],
  fs: ["files"],
  http: ["client", /\b(?:createServer|get|request|Server)\b/],
  http2: ["sockets", /\b(?:connect|createServer|createSecureServer)\b/],
  https: ["client"],
  net: ["sockets", /\b(?:connect|createConnection|createServer)\b/],
  sqlite: ["database"],
  tls: ["sockets", /\b(?:connect|createServer)\b/],
  worker_threads: ["processes", /\bWorker\b/],
};

/**
 * @param {string} name A built-in, without its prefix.
 * @param {import("./project.js").Project} project
 */
export function unenvModule(name, project) {
  const file = join(project.toolchain, "node_modules/unenv/dist/runtime/node", `${name}.mjs`);
  return existsSync(file) ? `unenv/node/${name}` : undefined;
}

/**
 * Returns a statement that exports from unenv what a module imports by name, and the built-in's shim lacks.
 * With `export *`, every app that uses the shim would get unenv's module too.
 * @param {import("./project.js").Project} project
 * @param {string} specifier
 * @param {string} shim The shim's source.
 * @param {string} importer
 */
export function unenvExports(project, specifier, shim, importer) {
  const words = (/** @type {string | undefined} */ text) => text?.match(/\w+/g) ?? [];
  const clauses = [...project.read(importer).matchAll(NAMED_IMPORTS)].filter(([, , from]) => from === specifier);
  const provided = [...shim.matchAll(EXPORTS)].flatMap(([, name, list]) => words(name ?? list));
  const lacking = clauses.flatMap(([, list]) => words(list)).filter((name) => !provided.includes(name));

  // The other words are types, aliases and comments.
  const builtin = specifier.replace(/^node:/, "");
  const names = Object.keys(project.require(`node:${builtin}`)).filter((name) => lacking.includes(name));
  return names.length > 0 ? `export { ${names} } from "unenv/node/${builtin}";` : "";
}

/**
 * Whether a specifier is a built-in that is of no use without an operating system.
 * @param {string} specifier
 */
export function isSystemBuiltin(specifier) {
  return findSystemBuiltin(specifier)?.length === 1;
}

/**
 * Returns what a module needs of the operating system through one of its imports, if anything.
 * @param {import("./project.js").Project} project
 * @param {string} specifier
 * @param {string} importer
 */
export function systemNeed(project, specifier, importer) {
  const [need, uses] = findSystemBuiltin(specifier) ?? [];
  if (!need || importer.includes("node_modules/unenv/")) return undefined;
  return !uses || uses.test(project.read(importer)) ? need : undefined;
}

/**
 * Rewords unenv's error, which does not name a remedy.
 * @param {import("./project.js").Project} project
 * @returns {import("esbuild").Plugin}
 */
export function unenvPlugin(project) {
  return {
    name: "unenv",
    setup(build) {
      build.onLoad({ filter: /unenv[\\/]dist[\\/]runtime[\\/]_internal[\\/]utils\.mjs$/ }, ({ path }) => ({
        contents: project.read(path).replace(NOT_IMPLEMENTED, NOT_AVAILABLE),
      }));
    },
  };
}

/** @param {string} specifier */
function findSystemBuiltin(specifier) {
  const name = specifier.replace(/^node:|\/promises$/g, "");
  // Without the prefix, `sqlite` is a package.
  return Object.hasOwn(SYSTEM_BUILTINS, name) && specifier !== "sqlite" ? SYSTEM_BUILTINS[name] : undefined;
}
