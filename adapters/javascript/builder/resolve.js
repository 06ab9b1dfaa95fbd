// The esbuild plugin that applies `substitutions.js`.
//
// Something that an app cannot have becomes a stub that throws. Stubs are free of side effects, so tree shaking
// removes the unused ones, and `check-imports.js` reports those that remain.

import { readFileSync } from "node:fs";
import { builtinModules, isBuiltin } from "node:module";
import { displayName } from "./project.js";
import { describeUnsupported, KNOWN_PACKAGES, replacementFor } from "./substitutions.js";

/**
 * @typedef {object} Gaps
 * @property {Map<string, string>} stubs What each stub stands for, by module ID.
 * @property {Map<string, string>} members Calls such as `crypto.sign()`, which tree shaking cannot see, by module ID.
 */

const NAMES = [...builtinModules, ...KNOWN_PACKAGES].map((name) => name.replaceAll(".", "\\.")).join("|");
const BINARY = /\.(?:node|wasm)(?:\?|$)/;
const SUBSTITUTED = new RegExp(`^(?:${NAMES})$|^(?:node|bun|cloudflare):|${BINARY.source}`);
const EXPORT = /^export (?:(?:async )?(?:const|function|class) (\w+)|(?:const )?\{([^}]*)\})/gm;
const DEFAULT_RESOLUTION = Symbol("resolve without this plugin");

/**
 * @param {import("./project.js").Project} project
 * @param {Gaps} gaps Filled during the build.
 * @returns {import("esbuild").Plugin}
 */
export function substitutionsPlugin(project, gaps) {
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
    gaps.stubs.set(`unsupported:${path}`, need);
    return generated("unsupported", path, stubCode(need, kind));
  }

  /**
   * Returns the exports that a replacement lacks and `importer` mentions.
   * @param {string} specifier
   * @param {import("./substitutions.js").Replacement} replacement
   * @param {string} importer
   */
  function missingExports(specifier, { module, missing }, importer) {
    const lacking = isBuiltin(specifier) ? missingFromBuiltin(project, specifier, module) : (missing ?? {});
    const text = project.read(importer);
    const mentioned = Object.entries(lacking).filter(([name]) => new RegExp(`\\b${name}\\b`).test(text));

    const object = specifier.replace(/^node:/, "");
    const called = mentioned.filter(([name]) => new RegExp(`\\b${object}(?:_?\\d)?\\.${name}\\(`).test(text));
    const calls = called.map(([name]) => `${object}.${name}()`).join(", ");
    if (calls) gaps.members.set(importer, `${calls}, which the engine does not have`);
    return mentioned;
  }

  return {
    name: "substitutions",
    setup(build) {
      build.onResolve({ filter: /^coracle:/ }, ({ path }) => {
        const name = path.slice("coracle:".length);
        return generated("shim", name, readShim(name));
      });

      build.onResolve({ filter: /^missing:/, namespace: "facade" }, ({ path, importer }) => {
        const [name, need] = JSON.parse(path.slice("missing:".length));
        return stub(`${name} of ${importer}`, need, "export");
      });

      build.onResolve({ filter: SUBSTITUTED }, async ({ path, importer, namespace, kind, resolveDir, pluginData }) => {
        if (pluginData === DEFAULT_RESOLUTION) return undefined;
        const replacement = replacementFor(path, project);

        if (namespace === "file" && (BINARY.test(path) || builtinModules.includes(path))) {
          const own = await build.resolve(path, { importer, kind, resolveDir, pluginData: DEFAULT_RESOLUTION });
          if (own.errors.length === 0 && isOrdinaryModule(path, own.path, replacement !== undefined)) return undefined;
        }

        const importerId = namespace === "file" ? project.moduleId(importer) : importer;
        if (!replacement) return stub(`${path} in ${importerId}`, describeUnsupported(path), "module");

        const target = JSON.stringify(replacement.module);
        const isShim = replacement.module.startsWith("coracle:");
        const missing = isShim ? missingExports(path, replacement, importerId) : [];
        if (kind === "require-call") {
          return generated("commonjs", path, `const m = require(${target}); module.exports = m.default ?? m;`);
        }
        if (!isShim) {
          const { path, errors } = await build.resolve(replacement.module, { kind, resolveDir: project.toolchain });
          return { path, errors, sideEffects: false };
        }

        const exports = [`export * from ${target};`];
        if (readShim(replacement.module.slice("coracle:".length)).includes("export default")) {
          exports.push(`export { default } from ${target};`);
        }
        for (const entry of missing) {
          exports.push(`export { default as ${entry[0]} } from ${JSON.stringify(`missing:${JSON.stringify(entry)}`)};`);
        }
        return generated("facade", `${path} in ${importerId}`, exports.join("\n"));
      });

      // The `exports` of a package can lead to a binary under any name.
      build.onLoad({ filter: BINARY, namespace: "file" }, ({ path }) => {
        const id = project.moduleId(path);
        const need = describeUnsupported(displayName(id));
        gaps.stubs.set(id, need);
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
 * @param {boolean} hasReplacement A replacement wins over an installed package, as the built-in would.
 */
function isOrdinaryModule(specifier, resolved, hasReplacement) {
  const isPackage = resolved.replaceAll("\\", "/").includes(`/node_modules/${specifier.split("/")[0]}/`);
  return !BINARY.test(resolved) && !(hasReplacement && isPackage);
}

/** @param {string} name */
function readShim(name) {
  return readFileSync(new URL(`../shims/${name}.ts`, import.meta.url), "utf8");
}

/**
 * Describes each export that Node.js's own built-in has and its shim does not.
 * @param {import("./project.js").Project} project
 * @param {string} specifier
 * @param {string} shim
 */
function missingFromBuiltin(project, specifier, shim) {
  const builtin = `node:${specifier.replace(/^node:/, "")}`;
  const declarations = [...readShim(shim.slice("coracle:".length)).matchAll(EXPORT)];
  const provided = declarations.flatMap(([, name, list]) => name ?? list?.match(/\w+/g) ?? []);

  const names = Object.keys(project.require(builtin)).filter((name) => !provided.includes(name));
  return Object.fromEntries(names.map((name) => [name, `${name} of ${builtin}, which is not available`]));
}
