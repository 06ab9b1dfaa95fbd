// Builds the engine: StarlingMonkey with the adapter and its polyfills, pre-initialised. It is the same for all apps.

import { cp, mkdtemp, rm, writeFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";

const GUEST = fileURLToPath(new URL("../guest", import.meta.url));
const SHARED_WIT = fileURLToPath(new URL("../../wit", import.meta.url));

/**
 * @param {string} toolchainDir The directory that has the adapter's `node_modules`.
 * @param {string} outputFile
 */
export async function buildEngine(toolchainDir, outputFile) {
  const require = createRequire(join(toolchainDir, "package.json"));
  const modules = join(toolchainDir, "node_modules");
  /** @type {typeof import("esbuild")} */
  const esbuild = require("esbuild");
  // The package exports only an ES module, which `require.resolve` does not find.
  /** @type {typeof import("@bytecodealliance/componentize-js")} */
  const { componentize } = await import(
    pathToFileURL(join(modules, "@bytecodealliance/componentize-js/src/componentize.js")).href
  );

  const directory = await mkdtemp(join(tmpdir(), "coracle-engine-"));
  try {
    const witPath = join(directory, "wit");
    await cp(join(GUEST, "wit"), witPath, { recursive: true });
    await cp(join(SHARED_WIT, "deps"), join(witPath, "deps"), { recursive: true });
    await cp(join(SHARED_WIT, "world.wit"), join(witPath, "deps", "adapter.wit"));

    const sourcePath = join(directory, "coracle-adapter.js");
    const { outputFiles } = await esbuild.build({
      entryPoints: [join(GUEST, "main.ts")],
      write: false,
      bundle: true,
      format: "esm",
      target: "es2023",
      external: ["wasi:*", "fermyon:*", "coracle:*"],
      nodePaths: [modules],
      logLevel: "silent",
    });
    await writeFile(sourcePath, expandIdentifierClasses(outputFiles[0]?.text ?? ""));

    // The engine's own `fetch` event serves only one request per instance.
    const { component } = await componentize({ sourcePath, witPath, disableFeatures: ["fetch-event"] });
    await writeFile(outputFile, component);
  } finally {
    await rm(directory, { recursive: true, force: true });
  }
}

/**
 * The engine has no Unicode tables. The URLPattern polyfill needs them only for the names of groups.
 *
 * @param {string} code
 */
function expandIdentifierClasses(code) {
  const letters = String.raw`A-Za-z\xc0-\uffff`;
  return code.replaceAll(String.raw`\p{ID_Start}`, letters).replaceAll(String.raw`\p{ID_Continue}`, `0-9${letters}`);
}
