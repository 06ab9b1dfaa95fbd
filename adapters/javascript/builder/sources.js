// Lists the files that a bundle was built from, which must not be published as static files.

import { dirname, resolve } from "node:path";
import { isSource } from "./project.js";

const MAP_COMMENT = /^\/\/# sourceMappingURL=(?!data:)(\S+)\s*$/m;
const INLINE_MAP = /^\/\/# sourceMappingURL=data:[^,]*;base64,(\S+)\s*$/m;

/**
 * Returns absolute paths, some of which may not exist.
 * @param {import("./project.js").Project} project
 * @param {string[]} modules The IDs of the bundle's modules.
 */
export function listSources(project, modules) {
  // esbuild's ID keeps the suffix of an import such as `./page.html?raw`.
  const paths = (/** @type {string[]} */ ids) =>
    ids.flatMap((id) => [id, id.replace(/[?#][^/]*$| with \{.*$/, "")]).map((id) => resolve(project.directory, id));
  const originals = paths(modules.filter(isSource)).flatMap((path) => originalsOf(project, path));
  // `tsc` writes its output beside the source.
  const compiled = paths(modules.filter(isSource)).map((path) => path.replace(/\.([cm]?)tsx?$/, ".$1js"));
  return [...new Set([...paths(modules), ...originals, ...compiled])];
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
