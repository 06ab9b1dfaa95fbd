// The project being built, and the names of its modules.
//
// A module's ID is esbuild's name for it: a path relative to the project, or `NAMESPACE:NAME` for a generated module.

import { readFileSync, realpathSync, statSync } from "node:fs";
import { createRequire } from "node:module";
import { join, relative, resolve } from "node:path";
import { BuildError } from "./errors.js";

/** The generated module that imports the app's entry module. */
export const ROOT_MODULE = "<stdin>";

const GENERATED = /^(?:shim|facade|commonjs|unsupported|\(disabled\)):|^</;
const BUILD_OUTPUT = /^(?:\.[^./][^/]*|build|dist)\//;
const PACKAGE = /^(?:.*\/)?node_modules\/((?:@[^/]+\/)?[^/]+)/;

export class Project {
  /**
   * @param {import("./app.js").Request} request
   * @param {string} toolchain
   */
  constructor(request, toolchain) {
    // esbuild resolves symlinks, and reports paths relative to this one.
    this.directory = realpathSync(request.project);
    this.toolchain = realpathSync(toolchain);
    /** Loads a package of the toolchain. */
    this.require = createRequire(join(this.toolchain, "package.json"));
    this.assetsDirectory = request.assets_directory ?? undefined;
    this.assetsBinding = Object.keys(request.bindings).find((name) => request.bindings[name]?.type === "assets");

    const entry = resolve(this.directory, request.entry);
    if (!statSync(entry, { throwIfNoEntry: false })?.isFile()) {
      throw new BuildError(`the entry module ${request.entry} is not a file: set build.entry in coracle.toml`);
    }
    this.entryPath = realpathSync(entry);
    this.entry = this.moduleId(this.entryPath);
  }

  /** @param {string} path An absolute path. */
  moduleId(path) {
    return relative(this.directory, path).replaceAll("\\", "/");
  }

  /**
   * Returns a file's text, or an empty string if there is no such file, as for a module in one of Yarn's archives.
   * @param {string} path
   */
  read(path) {
    try {
      return readFileSync(resolve(this.directory, path), "utf8");
    } catch {
      return "";
    }
  }
}

/**
 * Whether a module is the user's own code, which includes the other packages of a workspace.
 * @param {string} id
 */
export function isSource(id) {
  return !GENERATED.test(id) && !PACKAGE.test(id);
}

/**
 * Whether a module is the user's own code as they wrote it. The output of a framework's build also contains packages.
 * @param {string} id
 */
export function isHandwritten(id) {
  return isSource(id) && !BUILD_OUTPUT.test(id);
}

/**
 * Returns the installed package that contains a module.
 * @param {string} id
 */
export function packageOf(id) {
  const match = GENERATED.test(id) ? null : PACKAGE.exec(id);
  return match?.[1] ? { name: match[1], directory: match[0] } : undefined;
}

/**
 * Shortens the path of a package's file to `PACKAGE/FILE`.
 * @param {string} id
 */
export function displayName(id) {
  return id.replace(PACKAGE, "$1");
}
