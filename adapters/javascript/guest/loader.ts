// Evaluates the app's bundle, and maps its stack frames back to the user's files.

import type { BundleHost, Layer, LineTable, Manifest, Settings } from "./app-layout.ts";
import { withUnicodeProperties } from "./unicode-properties.ts";

type ReadFile = (path: string) => string;
type Namespace = Record<string, unknown>;

const BUNDLE_NAME = "coracle-bundle";
const BUNDLE_POSITION = new RegExp(`${BUNDLE_NAME}:(\\d+):\\d+`);
/** The two lines that `new Function` puts before the body, and the first line of the body. */
const PREAMBLE_LINES = 3;
const SERVE_TIMEOUT_SECONDS = 10;
const MAX_CAUSES = 5;
const FRAME_PREFIX = "    at ";

/** In StarlingMonkey, `stack` is an accessor of the prototype. */
const ENGINE_STACK = Object.getOwnPropertyDescriptor(Error.prototype, "stack");

let loaded: { readFile: ReadFile; manifest: Manifest; lineTables: Partial<Record<Layer, LineTable>> } | undefined;

export function readSettings(readFile: ReadFile): Settings {
  return readManifest(readFile).settings;
}

/** Returns the entry module's namespace. If the app starts a server, that server's handler is the default export. */
export async function loadApp(readFile: ReadFile): Promise<Namespace> {
  const manifest = readManifest(readFile);
  loaded = { readFile, manifest, lineTables: {} };

  let namespace: Namespace = {};
  let served: object | undefined;
  let onServe = () => {};
  const host: BundleHost = {
    setExports(exports) {
      namespace = exports;
    },
    serve(handler) {
      if (served) throw new Error("failed to start a second server: an app has one HTTP handler");
      served = handler;
      onServe();
    },
  };

  const bundle = joinChunks(readFile, manifest);
  const body = `"use strict"; return (async () => {\n${bundle}})();\n//# sourceURL=${BUNDLE_NAME}`;
  const evaluate = new Function("__coracle", "__NativeRegExp", "RegExp", body);
  const readUnicodeTable = () => JSON.parse(readFile("/coracle/unicode.json"));
  await evaluate(host, RegExp, withUnicodeProperties(readUnicodeTable));

  // An app may call `serve` from a function that it does not await, after setting up its database.
  if (manifest.importsServe && !served && !namespace.default) {
    await new Promise<void>((resolve, reject) => {
      const cause = `the app has no default export, and did not call serve() within ${SERVE_TIMEOUT_SECONDS} s`;
      const timer = setTimeout(() => reject(new Error(cause)), SERVE_TIMEOUT_SECONDS * 1000);
      onServe = () => {
        clearTimeout(timer);
        resolve();
      };
    });
  }

  return served ? { ...namespace, default: { ...(namespace.default as object), ...served } } : namespace;
}

/** Gives `stack` the format of V8, with the message and the user's files, because apps log it instead of the error. */
export function installStackFormat(): void {
  if (!ENGINE_STACK?.get) return;
  Object.defineProperty(Error.prototype, "stack", {
    ...ENGINE_STACK,
    get() {
      return describe(this);
    },
  });
}

/** Returns the stack as the engine has recorded it, or as the app has replaced it. */
export function rawStack(error: Partial<Error>): string | undefined {
  const isInherited = ENGINE_STACK?.get && error instanceof Error && !Object.hasOwn(error, "stack");
  return isInherited || error === Error.prototype ? ENGINE_STACK?.get?.call(error) : error.stack;
}

/** Formats a thrown value with its causes. The stack has the app's frames, with their original files and lines. */
export function formatError(error: unknown): string {
  const parts = [describe(error)];
  let depth = 0;
  for (let outer = error; outer instanceof Error && outer.cause !== undefined; outer = outer.cause) {
    if (++depth > MAX_CAUSES) break;
    if (outer.cause instanceof Error && describesCause(outer, outer.cause)) continue;
    parts.push(`caused by ${describe(outer.cause)}`);
  }
  return parts.join("\n");
}

/** Whether an error already has the message and the location of its cause, as D1's errors do. */
function describesCause(error: Error, cause: Error): boolean {
  const location = (thrown: Error) => BUNDLE_POSITION.exec(rawStack(thrown) ?? "")?.[0];
  return error.message.endsWith(cause.message) && location(error) === location(cause);
}

function readManifest(readFile: ReadFile): Manifest {
  return JSON.parse(readFile("/coracle/app.json"));
}

function joinChunks(readFile: ReadFile, manifest: Manifest): string {
  const code = { dependencies: readFile("/coracle/dependencies.js"), source: readFile("/coracle/source.js") };
  const offsets = { dependencies: 0, source: 0 };

  let bundle = "";
  for (const { layer, length } of manifest.chunks) {
    bundle += code[layer].slice(offsets[layer], offsets[layer] + length);
    offsets[layer] += length;
  }
  return bundle;
}

function describe(value: unknown): string {
  if (typeof value !== "object" || value === null) return String(value);

  const { name, message } = value as Partial<Error>;
  const stack = rawStack(value);
  if (typeof stack !== "string") {
    try {
      return JSON.stringify(value);
    } catch {
      return Object.prototype.toString.call(value);
    }
  }

  const lines = stack.split("\n").filter((line) => line.includes("@") || line.startsWith(FRAME_PREFIX));
  const frames = lines.map((line) => line.replace(FRAME_PREFIX, ""));
  const appFrames = frames.flatMap((frame) => mapFrame(frame) ?? []);
  const shown = appFrames.length > 0 ? appFrames : frames;
  return [`${name}: ${message}`, ...shown.map((frame) => FRAME_PREFIX + frame)].join("\n");
}

/** Maps a frame such as `async*outer/inner<@coracle-bundle:12:3`. Returns `undefined` for a frame of the adapter. */
function mapFrame(frame: string): string | undefined {
  const position = BUNDLE_POSITION.exec(frame);
  const location = position && locate(Number(position[1]) - 1 - PREAMBLE_LINES);
  if (!location || location.startsWith("shim:")) return undefined;

  const name = /([\w$]+)@/.exec(frame)?.[1];
  return name ? `${name} (${location})` : location;
}

/** Returns the `FILE:LINE` of a line of the bundle. */
function locate(bundleLine: number): string | undefined {
  if (!loaded || bundleLine < 0) return undefined;

  const skipped = { dependencies: 0, source: 0 };
  for (const { layer, lines } of loaded.manifest.chunks) {
    const lineInChunk = bundleLine - skipped.dependencies - skipped.source;
    if (lineInChunk >= lines) {
      skipped[layer] += lines;
      continue;
    }

    loaded.lineTables[layer] ??= JSON.parse(loaded.readFile(`/coracle/${layer}.lines.json`)) as LineTable;
    const { files, runs } = loaded.lineTables[layer];
    const line = skipped[layer] + lineInChunk;
    const run = findRun(runs, line);
    const file = run && files[run[1]];
    return file && `${file}:${run[2] + line - run[0] + 1}`;
  }
  return undefined;
}

/** Returns the last run that starts at or before a line. Minified code has a run for each line of the bundle. */
function findRun(runs: LineTable["runs"], line: number): LineTable["runs"][number] | undefined {
  let low = 0;
  for (let high = runs.length; low < high;) {
    const middle = (low + high) >> 1;
    if ((runs[middle]?.[0] ?? 0) <= line) low = middle + 1;
    else high = middle;
  }
  return runs[low - 1];
}
