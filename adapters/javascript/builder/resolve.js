// The esbuild plugin that applies `substitutions.js`.
//
// A package or an export that an app cannot have becomes a stub that throws. Stubs are free of side effects, so tree shaking
// removes the unused ones, and `check-imports.js` reports those that remain.

import { readFileSync } from "node:fs";
import { builtinModules, isBuiltin } from "node:module";
import { displayName, ROOT_MODULE } from "./project.js";
import { describeUnsupported, KNOWN_PACKAGES, replacementFor, SOCKET_CLIENTS } from "./substitutions.js";
import { unenvExports } from "./unenv.js";

/** @typedef {Map<string, string>} Stubs What each stub stands for, by module ID. */

const NAMES = [...builtinModules, ...KNOWN_PACKAGES].map((name) => name.replaceAll(".", "\\.")).join("|");
const BINARY = /\.(?:node|wasm)(?:\?|$)/;
const SUBSTITUTED = new RegExp(`^(?:${NAMES})$|^(?:node|bun|cloudflare):|${BINARY.source}`);
const DEFAULT_RESOLUTION = Symbol("resolve without this plugin");

/**
 * @param {import("./project.js").Project} project
 * @param {Stubs} stubs Filled during the build.
 * @returns {import("esbuild").Plugin}
 */
export function substitutionsPlugin(project, stubs) {
  /**
   * @param {string} namespace
   * @param {string} path
   * @param {string} contents
   */
  const generated = (namespace, path, contents) => ({ namespace, path, pluginData: contents, sideEffects: false });

  /**
   * @param {string} path
   * @param {string} need
   * @param {"module" | "export"} kind
   */
  function stub(path, need, kind) {
    stubs.set(`unsupported:${path}`, need);
    return generated("unsupported", path, stubCode(need, kind));
  }

  /**
   * Returns a module that re-exports a shim, and adds what the shim lacks. Each importer has its own.
   * @param {string} specifier
   * @param {import("./substitutions.js").Replacement} replacement
   * @param {string} importer
   */
  function facade(specifier, { module, missing = {} }, importer) {
    const from = JSON.stringify(module);
    const shim = readShim(module);
    const exports = [`export * from ${from};`];
    if (shim.includes("export default")) exports.push(`export { default } from ${from};`);
    if (isBuiltin(specifier)) exports.push(unenvExports(project, specifier, shim, importer));
    for (const entry of Object.entries(missing)) {
      exports.push(`export { default as ${entry[0]} } from ${JSON.stringify(`missing:${JSON.stringify(entry)}`)};`);
    }

    // esbuild initialises a shim that is also required lazily in the module that has the `export *`, which must stay.
    return { ...generated("facade", `${specifier} in ${importer}`, exports.join("\n")), sideEffects: true };
  }

  return {
    name: "substitutions",
    setup(build) {
      build.onResolve({ filter: /^coracle:/ }, ({ path, importer }) => ({
        ...generated("shim", path.slice("coracle:".length), readShim(path)),
        sideEffects: importer === ROOT_MODULE,
      }));

      build.onResolve({ filter: /^missing:/, namespace: "facade" }, ({ path, importer }) => {
        const [name, need] = JSON.parse(path.slice("missing:".length));
        return stub(`${name} of ${importer}`, need, "export");
      });

      build.onResolve({ filter: SUBSTITUTED }, async ({ path, importer, namespace, kind, resolveDir, pluginData }) => {
        if (pluginData === DEFAULT_RESOLUTION) return undefined;
        const replacement = replacementFor(path, project);

        const isDriver = SOCKET_CLIENTS.includes(path);
        if (namespace === "file" && (BINARY.test(path) || builtinModules.includes(path) || isDriver)) {
          const own = await build.resolve(path, { importer, kind, resolveDir, pluginData: DEFAULT_RESOLUTION });
          const overridesPackage = isDriver || replacement !== undefined;
          if (own.errors.length === 0 && isOrdinaryModule(path, own.path, overridesPackage)) return undefined;
        }

        const importerId = namespace === "file" ? project.moduleId(importer) : importer;
        if (!replacement) return stub(`${path} in ${importerId}`, describeUnsupported(path), "module");

        if (kind === "require-call") {
          const target = JSON.stringify(replacement.module);
          return generated("commonjs", path, `const m = require(${target}); module.exports = m.default ?? m;`);
        }
        if (replacement.module.startsWith("coracle:")) return facade(path, replacement, importerId);

        const resolved = await build.resolve(replacement.module, { kind, resolveDir: project.toolchain });
        return { path: resolved.path, errors: resolved.errors, sideEffects: false };
      });

      // The `exports` of a package can lead to a binary under any name.
      build.onLoad({ filter: BINARY, namespace: "file" }, ({ path }) => {
        const id = project.moduleId(path);
        const need = describeUnsupported(displayName(id));
        stubs.set(id, need);
        return { contents: stubCode(need, "module") };
      });

      for (const namespace of ["shim", "facade", "commonjs", "unsupported"]) {
        build.onLoad({ filter: /./, namespace }, ({ pluginData }) => ({
          contents: pluginData,
          loader: namespace === "shim" ? "ts" : "js",
          resolveDir: project.toolchain,
        }));
      }
    },
  };
}

/**
 * @param {string} need
 * @param {"module" | "export"} kind A module throws when it is evaluated, and an export when it is called.
 */
function stubCode(need, kind) {
  const error = `new Error(${JSON.stringify(`the app needs ${need}`)})`;
  const fail = `throw Object.assign(${error}, { code: "MODULE_NOT_FOUND" });`;
  return kind === "module" ? `module.exports = {}; ${fail}` : `export default function () { ${fail} }`;
}

/**
 * Whether a specifier only looks like a built-in or a binary. A `browser` field or tsconfig.json can redirect a
 * built-in's name, a package can provide it, and `./server.node` can be `server.node.js`.
 * @param {string} specifier
 * @param {string} resolved
 * @param {boolean} overridesPackage Whether the substitution wins over an installed package, as a built-in would.
 */
function isOrdinaryModule(specifier, resolved, overridesPackage) {
  const isPackage = resolved.replaceAll("\\", "/").includes(`/node_modules/${specifier.split("/")[0]}/`);
  return !BINARY.test(resolved) && !(overridesPackage && isPackage);
}

/** @param {string} specifier `coracle:NAME`. */
function readShim(specifier) {
  return readFileSync(new URL(`../shims/${specifier.slice("coracle:".length)}.ts`, import.meta.url), "utf8");
}
