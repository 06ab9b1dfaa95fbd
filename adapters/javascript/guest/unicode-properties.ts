// The engine has no ICU, so its regular expressions lack `\p{...}`. The builder turns such literals into calls of
// `RegExp`, and lists the code points of each property that the bundle mentions.

import type { UnicodeTable } from "./app-layout.ts";

const TOKEN = /\\[pP]\{[\w=]+\}|\\.|[[\]]/gs;

/** Returns a `RegExp` constructor that expands property escapes. It reads the table when it first needs it. */
export function withUnicodeProperties(readTable: () => UnicodeTable): RegExpConstructor {
  let table: UnicodeTable | undefined;

  function expandArguments([pattern, flags]: unknown[]): [string, string] {
    if (typeof pattern === "string" && /[uv]/.test(String(flags ?? "")) && /\\p\{/i.test(pattern)) {
      table ??= readTable();
      pattern = expand(pattern, table, String(flags).includes("v"));
    }
    return [pattern as string, flags as string];
  }

  return new Proxy(RegExp, {
    apply: (_target, _this, parameters) => RegExp(...expandArguments(parameters)),
    construct: (_target, parameters) => new RegExp(...expandArguments(parameters)),
  });
}

function expand(pattern: string, table: UnicodeTable, classesNest: boolean): string {
  let isInClass = false;
  return pattern.replace(TOKEN, (token) => {
    if (token === "[" || token === "]") isInClass = token === "[";

    const ranges = table[token];
    if (ranges === undefined) return token;
    return isInClass && !classesNest ? ranges : `[${ranges}]`;
  });
}
