// The toolchain and the engine, which all projects share through the cache.

import { spawnSync } from "node:child_process";
import { createHash } from "node:crypto";
import fs from "node:fs";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { gunzipSync } from "node:zlib";
import { BuildError } from "./errors.js";

const ADAPTER = fileURLToPath(new URL("..", import.meta.url));
const PACKAGE_FILES = ["package.json", "package-lock.json"];
const ENGINE_INPUTS = ["guest", "../wit", "builder/engine.js", "tsconfig.json", ...PACKAGE_FILES];
const NPM_CI = "npm ci --include=optional --ignore-scripts --no-audit --no-fund --loglevel=error";

/**
 * Returns the directory that has the adapter's `node_modules`, without the development dependencies.
 * @param {string} cache
 */
export function cachedToolchain(cache) {
  return cachedPackages(join(cache, "toolchain"), "the JavaScript toolchain", "--omit=dev");
}

/**
 * @param {string} parent
 * @param {string} description
 * @param {string} option Selects the packages.
 */
function cachedPackages(parent, description, option) {
  // The packages include binaries, and a home directory can be shared between hosts.
  const key = `${hashFiles(PACKAGE_FILES)}-${process.platform}-${process.arch}`;
  return cachedDirectory(join(parent, key), async (directory) => {
    console.error(`Installing ${description}, once for all projects`);
    for (const file of PACKAGE_FILES) fs.writeFileSync(join(directory, file), fs.readFileSync(join(ADAPTER, file)));

    // The client has renamed this variable, which slows the start of Node.js.
    const env = { NODE_EXTRA_CA_CERTS: process.env.CORACLE_EXTRA_CA_CERTS, ...process.env };
    // On Windows, npm is a batch file, which needs a shell.
    const { status } = spawnSync(`${NPM_CI} ${option}`, { cwd: directory, env, shell: true, stdio: ["ignore", 2, 2] });
    if (status !== 0) throw new BuildError(`failed to install ${description}: \`npm ci\` failed`);
  });
}

/**
 * Returns the path of the engine. Building it takes the development dependencies, which are several hundred megabytes.
 * @param {string} cache
 * @param {string | null} [releaseFiles] The directory in which a package has installed the engine.
 */
export async function cachedEngine(cache, releaseFiles) {
  const entry = await cachedDirectory(join(cache, "engine", hashFiles(ENGINE_INPUTS)), async (directory) => {
    const file = join(directory, "engine.wasm");
    const prebuilt = releaseFiles && join(releaseFiles, prebuiltEngineName());
    if (prebuilt && fs.existsSync(prebuilt)) return fs.writeFileSync(file, gunzipSync(fs.readFileSync(prebuilt)));

    const packages = await cachedPackages(join(cache, "compiler"), "the JavaScript engine's compiler", "--include=dev");
    console.error("Building the JavaScript engine, once for all projects");
    const { buildEngine } = await import("./engine.js");
    await buildEngine(packages, file);
  });
  return join(entry, "engine.wasm");
}

/** The name has the hash of the engine's sources, because an upgrade can replace the binary and leave this file. */
export function prebuiltEngineName() {
  return `javascript-engine-${hashFiles(ENGINE_INPUTS)}.wasm.gz`;
}

/**
 * Fills a cache entry unless it exists, and marks it as used. Concurrent and interrupted builds never see a part of it.
 * @param {string} entry
 * @param {(directory: string) => Promise<void>} fill
 */
export async function cachedDirectory(entry, fill) {
  if (!fs.existsSync(entry)) {
    fs.mkdirSync(dirname(entry), { recursive: true });
    const temporary = fs.mkdtempSync(`${entry}.partial-`);
    try {
      await fill(temporary);
      fs.renameSync(temporary, entry);
    } catch (error) {
      // Another build may have finished first.
      if (!fs.existsSync(entry)) throw error;
    } finally {
      fs.rmSync(temporary, { recursive: true, force: true });
    }
  }

  const now = new Date();
  fs.utimesSync(entry, now, now);
  return entry;
}

/** @param {string[]} paths Files and directories, relative to the adapter. */
function hashFiles(paths) {
  const hash = createHash("sha256");
  for (const file of paths.flatMap(listFiles)) {
    const contents = fs.readFileSync(join(ADAPTER, file));
    hash.update(`${file}\0${contents.length}\0`).update(contents);
  }
  return hash.digest("hex").slice(0, 16);
}

/**
 * @param {string} path
 * @returns {string[]}
 */
function listFiles(path) {
  if (!fs.statSync(join(ADAPTER, path)).isDirectory()) return [path];

  const names = fs.readdirSync(join(ADAPTER, path)).filter((name) => !name.startsWith(".") && !name.includes(".test."));
  return names.sort().flatMap((name) => listFiles(`${path}/${name}`));
}
