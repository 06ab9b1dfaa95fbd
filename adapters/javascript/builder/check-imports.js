// Reports the imports that cannot work, with the package that needs them and the user's line that imports it.

import { UnsupportedError } from "./errors.js";
import { isHandwritten, isSource, packageOf, ROOT_MODULE } from "./project.js";
import { describeUnsupported } from "./substitutions.js";
import { systemNeed } from "./unenv.js";

/**
 * @typedef {import("./project.js").Project} Project
 * @typedef {{importer: string, module: string, specifier: string, kind: string}} Import
 */

const FAILS_ON_USE = 'using it fails, unless you set target = "linux" in coracle.toml';
const TOP_LEVEL_REQUIRE = /^(?:(?:const|let|var|module\.|exports\.)[^=;]*= *)?(?:\w+\()?require\(["']([^"']+)/gm;
const ADDON_TOOLS = /^(?:bindings|node-addon-api|node-gyp-build|nan|prebuild-install|(?:@mapbox\/)?node-pre-gyp)$/;

/**
 * Throws for an import that the app cannot do without. Returns warnings for those that it may reach.
 * @param {Project} project
 * @param {import("./bundle.js").Bundle} bundle
 */
export function checkImports(project, { modules, included, stubs }) {
  const importsOf = reverseImports(modules);
  const warnings = new Map();
  const errors = new Map();

  for (const edge of [...importsOf.values()].flat()) {
    const stub = included.has(edge.module) ? stubs.get(edge.module) : undefined;
    const system = included.has(edge.importer) ? systemNeed(project, edge.specifier, edge.importer) : undefined;
    if (!stub && !system) continue;

    const need = stub ?? describeUnsupported(edge.specifier);
    const chain = findChain(edge, importsOf, (step) => isUnconditional(project, step));
    const cause = chain && explain(project, chain, need);
    const isOwn = isHandwritten(edge.importer);
    if (cause && (stub || cause.isAddon || (isOwn && system !== "files" && system !== "client"))) {
      if (!errors.has(cause.site)) errors.set(cause.site, cause.message);
      continue;
    }

    // The packages of a Worker already run without an operating system, except that Workers have sockets.
    const isSocket = system === "sockets" || edge.specifier === "cloudflare:sockets";
    if (!isOwn && !isSocket && !stub && !included.has("shim:serve")) continue;

    // A package that loads a module on demand can do without it, except for a database driver.
    const isNeeded = (/** @type {Import} */ step) =>
      isHandwritten(step.importer) || step.specifier === "cloudflare:sockets" || isUnconditional(project, step);
    const lazyChain = findChain(edge, importsOf, isNeeded);
    const lazy = lazyChain && explain(project, lazyChain, need);
    if (lazy && !warnings.has(lazy.site)) warnings.set(lazy.site, `${lazy.message}; ${FAILS_ON_USE}`);
  }

  if (errors.size > 0) throw new UnsupportedError([...errors.values()].sort().slice(0, 5).join("\n"));
  return [...warnings.values()].sort();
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
 * Returns the shortest chain of accepted imports from the root that ends with `last`.
 * @param {Import} last
 * @param {Map<string, Import[]>} importsOf
 * @param {(edge: Import) => boolean} accept
 */
function findChain(last, importsOf, accept) {
  /** @type {Map<string, Import[]>} */
  const chains = new Map(accept(last) ? [[last.importer, [last]]] : []);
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
 * Whether an import runs whenever its module loads. A `require` counts only in an unindented, plain statement.
 * @param {Project} project
 * @param {Import} edge
 */
function isUnconditional(project, { importer, specifier, kind }) {
  if (kind !== "require-call") return kind === "import-statement";
  const calls = project.read(importer).matchAll(TOP_LEVEL_REQUIRE);
  return [...calls].some(([, required]) => required === specifier);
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
  return { site, isAddon: addon !== undefined, message: `${site} imports ${direct}, ${subject} ${predicate}` };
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
