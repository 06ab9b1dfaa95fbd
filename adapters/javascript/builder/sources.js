// Lists the files that a bundle was built from, which the client checks for credentials and keeps out of the static files.

import { dirname, resolve } from "node:path";
import { CONDITIONS } from "./bundle.js";
import { isHandwritten, isSource } from "./project.js";

const MAP_COMMENT = /^\/\/# sourceMappingURL=(?!data:)(\S+)\s*$/m;
const INLINE_MAP = /^\/\/# sourceMappingURL=data:[^,]*;base64,(\S+)\s*$/m;
const SCRIPT = /\.[cm]?[jt]sx?$/;
const EXTENSIONS = [".tsx", ".ts", ".jsx", ".js", ".json", ".d.ts"];
/** Also matches the type imports of JSDoc, and `/// <reference path="..." />`. */
const IMPORT = /\b(?:from|import|require|reference path=)\s*\(?\s*["']([^"'\n]+)["']/g;
/** A line comment, or the script of a page, which imports static files. */
const NOT_SERVER_CODE = /^\s*\/\/(?!\/).*|<script\b[^`]*?<\/script>/gm;

/**
 * Returns absolute paths, some of which may not exist.
 * @param {import("./project.js").Project} project
 * @param {string[]} bundled The IDs of the bundle's modules.
 */
export async function listSources(project, bundled) {
  // esbuild's ID keeps the suffix of an import such as `./page.html?raw`.
  const paths = (/** @type {string[]} */ ids) =>
    ids.flatMap((id) => [id, id.replace(/[?#][^/]*$| with \{.*$/, "")]).map((id) => resolve(project.directory, id));
  // The other files are not in the bundle, so only static files could expose them.
  if (project.assetsDirectory === undefined) return paths(bundled);

  const modules = await withTypeImports(project, bundled);
  const originals = paths(modules.filter(isSource)).flatMap((path) => originalsOf(project, path));
  // `tsc` writes its output beside the source.
  const compiled = paths(modules.filter(isSource)).flatMap((path) => [
    path.replace(/\.([cm]?)tsx?$/, ".$1js"),
    declarationsOf(path),
  ]);
  return [...new Set([...paths(modules), ...originals, ...compiled])];
}

/**
 * Adds the modules that the user's code imports only for their types, directly or not. esbuild never resolves those.
 * @param {import("./project.js").Project} project
 * @param {string[]} bundled
 */
async function withTypeImports(project, bundled) {
  const modules = new Set(bundled);

  /** @param {import("esbuild").PluginBuild} build */
  async function addImports(build) {
    // The iteration includes the modules that it adds.
    for (const id of modules) {
      if (!isHandwritten(id) || !SCRIPT.test(id)) continue;

      const imports = project.read(id).replace(NOT_SERVER_CODE, "").matchAll(IMPORT);
      const specifiers = [...imports].flatMap(([, specifier = ""]) => [specifier, declarationsOf(specifier)]);
      const resolveDir = dirname(resolve(project.directory, id));
      const results = [...new Set(specifiers)].map((path) =>
        build.resolve(path, { kind: "import-statement", resolveDir }),
      );
      for (const { path, namespace } of await Promise.all(results)) {
        if (namespace === "file") modules.add(project.moduleId(path));
      }
    }
  }

  // Only a plugin can call esbuild's resolver, which knows the `paths` of tsconfig.json and the packages of a workspace.
  /** @type {typeof import("esbuild")} */
  const esbuild = project.require("esbuild");
  await esbuild.build({
    absWorkingDir: project.directory,
    conditions: ["types", ...CONDITIONS],
    resolveExtensions: EXTENSIONS,
    plugins: [{ name: "type-imports", setup: (build) => build.onStart(() => addImports(build)) }],
  });
  return [...modules];
}

/** @param {string} path */
function declarationsOf(path) {
  return path.replace(/\.([cm]?)[jt]sx?$/, ".d.$1ts");
}

/**
 * Returns the source map of a generated file, and the files that it names.
 * @param {import("./project.js").Project} project
 * @param {string} path
 * @returns {string[]}
 */
function originalsOf(project, path) {
  const code = project.read(path);
  const inline = INLINE_MAP.exec(code)?.[1];
  try {
    const url = MAP_COMMENT.exec(code)?.[1];
    const mapPath = url ? resolve(dirname(path), decodeURIComponent(url)) : `${path}.map`;
    const map = JSON.parse(inline ? Buffer.from(inline, "base64").toString() : project.read(mapPath));
    const root = resolve(dirname(mapPath), map.sourceRoot ?? "");
    return [mapPath, ...map.sources.map((/** @type {string | null} */ source) => resolve(root, source ?? mapPath))];
  } catch {
    // Most files have no map.
    return [];
  }
}
