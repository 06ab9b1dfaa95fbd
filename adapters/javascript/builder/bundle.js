// Bundles the app with esbuild, with wrangler's settings, into the body of an async function.

import { readFileSync } from "node:fs";
import { posix } from "node:path";
import querystring from "node:querystring";
import { pathToFileURL } from "node:url";
import { ASYNC_CONTEXT, NO_NATIVE_AWAIT, passContextToThenables } from "./async-context.js";
import { checkImports } from "./check-imports.js";
import { BuildError, UnsupportedError } from "./errors.js";
import { displayName, isHandwritten, ROOT_MODULE } from "./project.js";
import { substitutionsPlugin } from "./resolve.js";
import { unenvPlugin } from "./unenv.js";

/** The conditions that select among the `exports` of a package. */
export const CONDITIONS = ["workerd", "worker", "browser"];

const IMPORTABLE_FILES = "a plain import gives a .css, .html, .sql or .txt file as a string, and a .bin file as bytes";
const UNRESOLVED = /^Could not resolve "([^"*]+)"$/;
const PRISMA_CLIENT = /^Could not resolve "(?:[.~#]|@\/|src\/).*(?:generated.*prisma|prisma.*(?:generated|client))/;
const PRISMA_HINT =
  '`build.command = "npx prisma generate"` creates the Prisma client, but its query engine is a native addon or a ' +
  "WebAssembly module, which a component cannot load. Only a client for Prisma Accelerate needs neither";

/**
 * @typedef {object} Line A line of the bundle.
 * @property {string} text
 * @property {string} module The ID of the module that it belongs to.
 * @property {{file: string, line: number}} [origin] `line` counts from 0.
 *
 * @typedef {object} Bundle
 * @property {Line[]} lines
 * @property {import("esbuild").Metafile["inputs"]} modules All modules and their imports, by ID.
 * @property {Set<string>} included The modules that are left after tree shaking.
 * @property {import("./resolve.js").Stubs} stubs
 * @property {string[]} warnings
 */

/**
 * @param {import("./project.js").Project} project
 * @param {string[]} [external] Imports to leave unresolved.
 * @returns {Promise<Bundle>}
 */
export async function bundle(project, external) {
  const output = await bundleOnce(project, external, false);
  return output.included.has(`shim:${ASYNC_CONTEXT}`) ? bundleOnce(project, external, true) : output;
}

/**
 * @param {import("./project.js").Project} project
 * @param {string[] | undefined} external
 * @param {boolean} hasAsyncContext
 * @returns {Promise<Bundle>}
 */
async function bundleOnce(project, external, hasAsyncContext) {
  /** @type {typeof import("esbuild")} */
  const esbuild = project.require("esbuild");
  /** @type {import("./resolve.js").Stubs} */
  const stubs = new Map();
  // The context comes first, because modules keep references to the globals that it wraps.
  const prelude = hasAsyncContext ? `import "coracle:${ASYNC_CONTEXT}"; ` : "";

  const result = await esbuild
    .build({
      stdin: {
        contents: `${prelude}import * as app from ${JSON.stringify(project.entryPath)}; __coracle.setExports(app);`,
        resolveDir: project.directory,
      },
      absWorkingDir: project.directory,
      outfile: "bundle.js",
      write: false,
      bundle: true,
      external,
      format: "esm",
      conditions: CONDITIONS,
      target: "firefox140",
      supported: {
        "dynamic-import": false,
        // Every literal that can have `\p{...}` becomes a call of `RegExp`. esbuild's own test misses one in a class.
        "regexp-sticky-and-unicode-flags": false,
        "regexp-set-notation": false,
        ...(hasAsyncContext ? NO_NATIVE_AWAIT : {}),
      },
      loader: { ".js": "jsx", ".css": "text", ".html": "text", ".txt": "text", ".sql": "text" },
      define: definitions(project),
      inject: ["coracle:globals"],
      keepNames: true,
      legalComments: "inline",
      sourcemap: "external",
      sourcesContent: false,
      metafile: true,
      logLevel: "silent",
      plugins: [substitutionsPlugin(project, stubs), unenvPlugin(project), loadersPlugin(project)],
    })
    .catch(async (/** @type {import("esbuild").BuildFailure} */ failure) => {
      if (!failure.errors) throw failure;
      const hidden = external ? undefined : await findHiddenCause(project, failure.errors);
      throw hidden ?? toBuildError(failure.errors);
    });

  const output = (/** @type {string} */ name) => result.outputFiles.find(({ path }) => path.endsWith(name))?.text ?? "";
  // Calls of `RegExp` get the loader's wrapper, which supports `\p{...}`. Other uses get the original.
  const code = output("bundle.js").replaceAll("__NativeRegExp(", "RegExp(");
  const modules = result.metafile.inputs;
  const warnings = result.warnings.filter(isRelevant).map(formatMessage);

  return {
    lines: annotate(project, passContextToThenables(code), JSON.parse(output("bundle.js.map")), modules),
    modules,
    included: includedModules(result.metafile),
    stubs,
    warnings,
  };
}

/** @param {import("./project.js").Project} project */
function definitions(project) {
  // A bundle is a single module, which takes the entry module's place.
  const filename = posix.join("/app", project.entry);
  const dirname = posix.dirname(filename);
  const url = Object.assign(pathToFileURL("/"), { pathname: filename }).href;
  const env = { MODE: "production", PROD: true, DEV: false, SSR: true };
  const constants = Object.entries(env).map(([name, value]) => [`import.meta.env.${name}`, JSON.stringify(value)]);

  return {
    "process.env.NODE_ENV": '"production"',
    "import.meta": JSON.stringify({ url, filename, dirname, env, main: false }),
    // The constants remove dead code. The other variables are those of the container, as in Bun.
    ...Object.fromEntries(constants),
    "import.meta.env": "__importMetaEnv",
    __buildEnv: JSON.stringify(env),
    __filename: JSON.stringify(filename),
    __dirname: JSON.stringify(dirname),
    __assets: JSON.stringify({ binding: project.assetsBinding, directory: project.assetsDirectory }),
    global: "globalThis",
    RegExp: "__NativeRegExp",
  };
}

/**
 * @param {import("./project.js").Project} project
 * @returns {import("esbuild").Plugin}
 */
function loadersPlugin(project) {
  return {
    name: "loaders",
    setup(build) {
      // esbuild's own loader gives a Uint8Array, and wrangler an ArrayBuffer.
      build.onLoad({ filter: /\.bin$/, namespace: "file" }, ({ path }) => {
        const bytes = `Uint8Array.from(atob("${readFileSync(path, "base64")}"), (byte) => byte.charCodeAt(0))`;
        return { contents: `export default ${bytes}.buffer;` };
      });

      // esbuild ignores Vite's suffixes, so it would run a script that the app wants as a string.
      build.onResolve({ filter: /\?(?:raw|url|inline|worker)\b/ }, ({ path }) => {
        if (/\.(?:css|html|sql|txt)\?raw$/.test(path)) return undefined;
        return { errors: [{ text: `the import ${path} needs Vite: ${IMPORTABLE_FILES}` }] };
      });

      // `import.meta.main` is true only in the entry module.
      const filter = new RegExp(`^${project.entryPath.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")}$`);
      build.onLoad({ filter, namespace: "file" }, ({ path }) => {
        const text = project.read(path);
        if (!text.includes("import.meta.main")) return undefined;
        return { contents: text.replaceAll("import.meta.main", "true"), loader: "default" };
      });
    },
  };
}

/** @param {import("esbuild").Metafile} metafile */
function includedModules(metafile) {
  const inputs = Object.entries(metafile.outputs["bundle.js"]?.inputs ?? {});
  return new Set(inputs.filter(([, { bytesInOutput }]) => bytesInOutput > 0).map(([id]) => id));
}

/**
 * Splits the bundle into lines, without the comment `// ID` that precedes each module.
 * @param {import("./project.js").Project} project
 * @param {string} code
 * @param {{sources: string[], mappings: string}} sourceMap
 * @param {Bundle["modules"]} modules
 */
function annotate(project, code, sourceMap, modules) {
  /** @type {typeof import("@jridgewell/sourcemap-codec")} */
  const codec = project.require("@jridgewell/sourcemap-codec");
  const mappings = codec.decode(sourceMap.mappings);
  const files = sourceMap.sources.map((url) => displayName(querystring.unescape(url)));

  /** @type {Line[]} */
  const lines = [];
  let module = ROOT_MODULE;
  for (const [index, text] of code.trimEnd().split("\n").entries()) {
    // esbuild repeats the previous line's mapping in the indentation.
    const segments = mappings[index] ?? [];
    const indentation = text.search(/\S/);
    const [, source, line] = segments.find(([column]) => column >= indentation) ?? segments[0] ?? [];
    if (source !== undefined && line !== undefined) {
      lines.push({ text, module, origin: { file: files[source] ?? module, line } });
    } else if (text.startsWith("// ") && Object.hasOwn(modules, text.slice(3))) {
      module = text.slice(3);
    } else {
      lines.push({ text, module });
    }
  }
  return lines;
}

/** @param {import("esbuild").Message} warning */
function isRelevant({ id, text, location }) {
  // A replaced module, such as `dotenv/config`, has nothing to run.
  const isReplaced = id === "ignored-bare-import" && text.includes('by plugin "substitutions"');
  return location !== null && isHandwritten(location.file) && !isReplaced;
}

/**
 * Returns the error that would remain if every import were resolved. Adding packages cannot help such an app.
 * @param {import("./project.js").Project} project
 * @param {import("esbuild").Message[]} errors
 */
async function findHiddenCause(project, errors) {
  const unresolved = errors.flatMap(({ text }) => UNRESOLVED.exec(text)?.[1] ?? []);
  if (unresolved.length === 0) return undefined;

  try {
    checkImports(project, await bundle(project, unresolved));
  } catch (error) {
    if (error instanceof UnsupportedError)
      return new UnsupportedError([error.message, ...prismaError(errors)].join("\n"));
  }
  return undefined;
}

/**
 * Describes the first import of a Prisma client that has not been generated, if there is one.
 * @param {import("esbuild").Message[]} errors
 */
function prismaError(errors) {
  const error = errors.find(({ text }) => PRISMA_CLIENT.test(text));
  return error ? [`${formatMessage(error)}: ${PRISMA_HINT}`] : [];
}

/** @param {import("esbuild").Message[]} errors */
function toBuildError(errors) {
  for (const { text, location } of errors) {
    const [, specifier, name] = /^No matching export in "facade:(\S+)(?: in .*)?" for import "(.*)"$/.exec(text) ?? [];
    if (!name || !location) continue;
    const site = `${displayName(location.file)}:${location.line}`;
    return new UnsupportedError(`${site} needs { ${name} } from "${specifier}", which has no such export here`);
  }

  const [prisma] = prismaError(errors);
  if (prisma) return new UnsupportedError(prisma);
  return new BuildError(errors.slice(0, 5).map(formatMessage).join("\n"));
}

/** @param {import("esbuild").Message} message */
function formatMessage({ text, location }) {
  const cause = text.replace(/^[A-Z](?=[a-z])/, (letter) => letter.toLowerCase());
  let hint = "";
  if (/^Could not resolve "@?\w/.test(text)) hint = ": add its package to package.json";
  if (text.startsWith("No loader is configured")) hint = `: wrangler's rules do not apply; ${IMPORTABLE_FILES}`;
  return location ? `${displayName(location.file)}:${location.line}: ${cause}${hint}` : cause;
}
