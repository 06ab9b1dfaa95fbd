// Reports the imports that cannot work, with the package that needs them and the user's line that imports it.

import { UnsupportedError } from "./errors.js";
import { isRequireOptional } from "./optional-require.js";
import { isSource, packageOf, ROOT_MODULE } from "./project.js";

/**
 * @typedef {import("./project.js").Project} Project
 * @typedef {{importer: string, module: string, specifier: string, kind: string}} Import
 */

const ADDON_TOOLS = /^(?:bindings|node-addon-api|node-gyp-build|nan|prebuild-install|(?:@mapbox\/)?node-pre-gyp)$/;

/**
 * Throws if the app evaluates a stub whenever it loads. Returns warnings for those that the user's code may reach.
 * @param {Project} project
 * @param {import("./bundle.js").Bundle} bundle
 */
export function checkImports(project, { modules, included, gaps }) {
  const importsOf = reverseImports(modules);
  const warnings = [];
  const errors = new Map();

  for (const [stub, need] of [...gaps.stubs].sort()) {
    if (!included.has(stub)) continue;

    const chain = findChain(stub, importsOf, (edge) => isUnconditional(project, edge));
    if (chain) {
      const { site, message } = explain(project, chain, need);
      if (!errors.has(site)) errors.set(site, message);
      continue;
    }

    // A package that falls back by itself is fine. The user's code is not known to, and a database driver has no
    // alternative to sockets.
    const isSocket = stub.startsWith("unsupported:cloudflare:sockets ");
    const isNeeded = (/** @type {Import} */ edge) =>
      isSource(edge.importer) || (isSocket && edge.module === stub) || isUnconditional(project, edge);
    const lazyChain = findChain(stub, importsOf, isNeeded);
    if (lazyChain) warnings.push(`${explain(project, lazyChain, need).message}; the import fails if it runs`);
  }
  if (errors.size > 0) throw new UnsupportedError([...errors.values()].slice(0, 5).join("\n"));

  for (const [module, members] of gaps.members) {
    if (included.has(module)) warnings.push(`a part of ${packageOf(module)?.name ?? module} calls ${members}`);
  }
  if ([...included].some((module) => packageOf(module)?.name === "bcryptjs")) {
    warnings.push("bcryptjs is very slow without a JIT compiler: a hash of the default cost takes tens of seconds");
  }
  return warnings.sort();
}

/** @param {import("./bundle.js").Bundle["modules"]} modules */
function reverseImports(modules) {
  /** @type {Map<string, Import[]>} */
  const importsOf = new Map();
  for (const [importer, { imports }] of Object.entries(modules)) {
    for (const { path, original, kind } of imports) {
      const edges = importsOf.get(path) ?? [];
      edges.push({ importer, module: path, specifier: original ?? path, kind });
      importsOf.set(path, edges);
    }
  }
  return importsOf;
}

/**
 * Returns the shortest chain of accepted imports from the root to `module`.
 * @param {string} module
 * @param {Map<string, Import[]>} importsOf
 * @param {(edge: Import) => boolean} accept
 */
function findChain(module, importsOf, accept) {
  /** @type {Map<string, Import[]>} */
  const chains = new Map([[module, []]]);
  // The iteration includes the entries that it adds, so this is a breadth-first search.
  for (const [current, chain] of chains) {
    if (current === ROOT_MODULE) return chain;
    for (const edge of importsOf.get(current) ?? []) {
      if (!chains.has(edge.importer) && accept(edge)) chains.set(edge.importer, [edge, ...chain]);
    }
  }
  return undefined;
}

/**
 * @param {Project} project
 * @param {Import} edge
 */
function isUnconditional(project, { importer, specifier, kind }) {
  if (kind === "require-call") return !isRequireOptional(project, importer, specifier);
  return kind === "import-statement";
}

/**
 * @param {Project} project
 * @param {Import[]} chain
 * @param {string} need
 */
function explain(project, chain, need) {
  const index = chain.findLastIndex(({ importer }) => isSource(importer));
  const edge = chain[index];
  const site = edge ? `${edge.importer}:${importLine(project.read(edge.importer), edge.specifier)}` : project.entry;

  const packages = chain.slice(index + 1).flatMap(({ importer }) => packageOf(importer) ?? []);
  const addon = packages.find(({ directory }) => isNativeAddon(project, directory));
  const direct = packages[0]?.name;
  const culprit = (addon ?? packages.at(-1))?.name;
  if (!direct) return { site, message: `${site} needs ${need}` };

  const subject = culprit === direct ? "which" : `whose dependency ${culprit}`;
  const predicate = addon ? "is a native addon, and a component cannot load one" : `needs ${need}`;
  return { site, message: `${site} imports ${direct}, ${subject} ${predicate}` };
}

/**
 * @param {string} text
 * @param {string} specifier
 */
function importLine(text, specifier) {
  const lines = text.split("\n");
  const names = (/** @type {string} */ line) => [..."\"'`"].some((quote) => line.includes(quote + specifier + quote));
  const index = lines.findIndex((line) => names(line) && !/^\s*(?:\/\/|\*|import type\b)/.test(line));
  return Math.max(index, 0) + 1;
}

/**
 * @param {Project} project
 * @param {string} directory
 */
function isNativeAddon(project, directory) {
  const manifest = JSON.parse(project.read(`${directory}/package.json`).trim() || "{}");
  const hasAddonTool = Object.keys(manifest.dependencies ?? {}).some((name) => ADDON_TOOLS.test(name));
  const hasBinaries = Object.keys(manifest.optionalDependencies ?? {}).some((name) => name.includes("linux-x64"));
  return hasAddonTool || hasBinaries || project.read(`${directory}/binding.gyp`) !== "";
}
