// Reports the globals in the user's code that cannot work. It reads the bundle, which has no types or dead code.

import { BuildError, UnsupportedError } from "./errors.js";
import { isHandwritten, isSource } from "./project.js";
import { DURABLE_OBJECTS, WEBSOCKETS } from "./substitutions.js";

/** @type {[RegExp, string][]} */
const UNSUPPORTED = [
  [/\bnew WebSocketPair\b/, WEBSOCKETS],
  [/\.(?:idFromName|newUniqueId)\(/, DURABLE_OBJECTS],
];

/** @type {[RegExp, string][]} Code can test for these, or use them only in a rare path. */
const UNAVAILABLE = [
  [
    /\bIntl\.(?!Collator|DateTimeFormat|NumberFormat)[A-Z]/,
    "uses a part of Intl other than Collator, DateTimeFormat and NumberFormat, which the engine does not have",
  ],
  [
    /\bnew (?:WebSocket|Worker|HTMLRewriter)\(/,
    "uses WebSocket, Worker or HTMLRewriter, which the engine does not have",
  ],
  [/\bWebAssembly\.\w/, "uses WebAssembly, which the engine does not have"],
  [/\b(?:Bun|Deno)\.\w/, "uses an API of Bun or Deno, of which only Bun.serve and Bun.env are available"],
];

/** @type {[string, RegExp, string][]} These do not fail, and give another result. Each starts with its entry in `build.skip`. */
const SKIPPED = [
  [
    "getConnInfo",
    /\bgetConnInfo\d*\(/,
    "calls getConnInfo, which has no address: read X-Forwarded-For behind an ingress",
  ],
];

/** esbuild indents everything but top-level statements. */
const TOP_LEVEL_DELETION = /^(?:await )?[\w.]+\.(?:exec|prepare)\(["'`]\s*(?:DROP TABLE|DELETE FROM \w+\s*[;"'`])/i;

/**
 * Throws for a feature that cannot work, and returns warnings and the skipped parts.
 * @param {import("./project.js").Project} project
 * @param {import("./bundle.js").Bundle} bundle
 */
export function checkSource(project, { lines }) {
  const source = lines.filter(({ module }) => isSource(module));
  /** @type {string[] | undefined} */
  let code;

  /**
   * @param {RegExp} pattern
   * @param {(module: string) => boolean} isChecked
   */
  function firstUse(pattern, isChecked) {
    // Most projects have no match, and need no parser.
    if (!source.some(({ module, text }) => isChecked(module) && pattern.test(text))) return undefined;
    code ??= withoutText(project, source.map(({ text }) => text).join("\n")).split("\n");

    const origin = source.find(({ module }, index) => isChecked(module) && pattern.test(code?.[index] ?? ""))?.origin;
    return origin && `${origin.file}:${origin.line + 1}`;
  }

  for (const [pattern, need] of UNSUPPORTED) {
    const site = firstUse(pattern, isSource);
    if (site) throw new UnsupportedError(`${site} needs ${need}`);
  }

  const warnings = UNAVAILABLE.flatMap(([pattern, warning]) => {
    const site = firstUse(pattern, isHandwritten);
    return site ? `${site} ${warning}` : [];
  });
  const skipped = SKIPPED.flatMap(([name, pattern, problem]) => {
    const site = firstUse(pattern, isHandwritten);
    return site ? { name, problem: `${site} ${problem}` } : [];
  });
  return { warnings, skipped };
}

/**
 * Throws if loading the app deletes data.
 * @param {import("./bundle.js").Bundle} bundle
 */
export function checkStartup({ lines }) {
  const drop = lines.find(({ module, text }) => isSource(module) && TOP_LEVEL_DELETION.test(text))?.origin;
  if (drop) {
    throw new BuildError(`${drop.file}:${drop.line + 1} deletes rows in every new instance: move it to a migration`);
  }
}

/**
 * Removes comments and literal text, which can hold a script for the browser, and keeps the line breaks.
 * @param {import("./project.js").Project} project
 * @param {string} code
 */
function withoutText(project, code) {
  /** @type {typeof import("acorn")} */
  const { parse, tokTypes } = project.require("acorn");
  const literals = [tokTypes.string, tokTypes.template, tokTypes.invalidTemplate, tokTypes.regexp];

  let result = "";
  let end = 0;
  parse(code, {
    ecmaVersion: "latest",
    sourceType: "module",
    onToken(token) {
      if (literals.includes(token.type)) return;
      result += code.slice(end, token.start).replace(/[^\n]+/g, " ") + code.slice(token.start, token.end);
      end = token.end;
    },
  });
  return result;
}
