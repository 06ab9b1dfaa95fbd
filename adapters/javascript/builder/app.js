// Turns a project into the two layers that the engine loads.

import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { bundle } from "./bundle.js";
import { checkImports } from "./check-imports.js";
import { checkSource, checkStartup } from "./check-source.js";
import { intlFiles } from "./intl/index.js";
import { cutBundle } from "./layers.js";
import { Project } from "./project.js";
import { listSources } from "./sources.js";
import { unicodeTable } from "./unicode.js";

/**
 * @typedef {object} Request
 * @property {string} [action]
 * @property {boolean} [installed] Whether the client has run the package manager, for the action `check`.
 * @property {string} project
 * @property {string} cache
 * @property {string | null} [release_files]
 * @property {string} output
 * @property {string} entry
 * @property {string | null} [assets_directory] Relative to the project.
 * @property {boolean} has_messages
 * @property {string[]} crons
 * @property {Record<string, string>} cron_labels
 * @property {import("../guest/app-layout.ts").Settings["bindings"]} bindings
 */

/**
 * @param {Request} request
 * @param {string} toolchain
 */
export async function buildApp(request, toolchain) {
  const project = new Project(request, toolchain);
  const output = await bundle(project);
  const importWarnings = checkImports(project, output);
  const { warnings: sourceWarnings, skipped } = checkSource(project, output);
  const warnings = [...output.warnings, ...importWarnings, ...sourceWarnings];
  checkStartup(output);

  const { dependencies, source, chunks } = cutBundle(output.lines);
  /** @type {import("../guest/app-layout.ts").Manifest} */
  const manifest = {
    settings: {
      bindings: request.bindings,
      crons: request.crons,
      cronLabels: request.cron_labels,
      hasMessages: request.has_messages,
    },
    chunks,
    importsServe: output.included.has("shim:serve"),
  };

  const code = dependencies.code + source.code;
  const intl = intlFiles(code, join(request.output, "intl"));
  const layers = [
    {
      ...writeLayer(request.output, {
        "dependencies.js": dependencies.code,
        "dependencies.lines.json": JSON.stringify(dependencies.table),
        "intl.json": JSON.stringify(intl.index),
        "unicode.json": JSON.stringify(unicodeTable(code, request.output)),
      }),
      ...intl.files,
    },
    writeLayer(request.output, {
      "app.json": JSON.stringify(manifest),
      "source.js": source.code,
      "source.lines.json": JSON.stringify(source.table),
    }),
  ];
  const sources = await listSources(project, Object.keys(output.modules));
  return { layers, sources, skipped, warnings: [...new Set(warnings)] };
}

/**
 * Returns the host path of each guest path.
 * @param {string} directory
 * @param {Record<string, string>} files
 */
function writeLayer(directory, files) {
  mkdirSync(directory, { recursive: true });
  for (const [name, contents] of Object.entries(files)) writeFileSync(join(directory, name), contents);
  return Object.fromEntries(Object.keys(files).map((name) => [`coracle/${name}`, join(directory, name)]));
}
