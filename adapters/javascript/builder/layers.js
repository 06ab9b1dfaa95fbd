// Cuts the bundle at module boundaries, so that an edit leaves the large layer of dependencies unchanged.

import { isSource, ROOT_MODULE } from "./project.js";

/**
 * @typedef {import("./bundle.js").Line} Line
 * @typedef {import("../guest/app-layout.ts").LineTable} LineTable
 */

/** @param {Line[]} lines */
export function cutBundle(lines) {
  /** @type {Record<import("../guest/app-layout.ts").Layer, Line[]>} */
  const layers = { dependencies: [], source: [] };
  /** @type {import("../guest/app-layout.ts").Chunk[]} */
  const chunks = [];

  let module = ROOT_MODULE;
  /** @type {keyof typeof layers} */
  let layer = "source";
  for (const line of lines) {
    if (line.module !== module) {
      module = line.module;
      layer = isSource(module) || module === ROOT_MODULE ? "source" : "dependencies";
    }
    layers[layer].push(line);

    const last = chunks.at(-1);
    if (last?.layer === layer) {
      last.length += line.text.length + 1;
      last.lines += 1;
    } else {
      chunks.push({ layer, length: line.text.length + 1, lines: 1 });
    }
  }

  return { dependencies: finishLayer(layers.dependencies), source: finishLayer(layers.source), chunks };
}

/** @param {Line[]} lines */
function finishLayer(lines) {
  /** @type {Map<string, number>} */
  const files = new Map();
  /** @type {LineTable["runs"]} */
  const runs = [];

  for (const [index, { origin }] of lines.entries()) {
    if (!origin) continue;
    const file = files.get(origin.file) ?? files.size;
    files.set(origin.file, file);

    const [start, lastFile, line] = runs.at(-1) ?? [0, -1, 0];
    if (file !== lastFile || origin.line !== line + index - start) runs.push([index, file, origin.line]);
  }

  return { code: lines.map(({ text }) => `${text}\n`).join(""), table: { files: [...files.keys()], runs } };
}
