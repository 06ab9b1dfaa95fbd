// Property: the builder lists every file whose content is in the bundle, so that none becomes a static file.

import assert from "node:assert/strict";
import { dirname, join, relative } from "node:path";
import { test } from "node:test";
import { build } from "./support.js";

const DIRECTORIES = [".", "public", "public/js", "dist/_worker.js", "src/a b", "node_modules/library"];
const PROJECTS = 60;

/** @typedef {<T>(items: T[]) => T} Pick */

/**
 * Returns a function that picks items in an order that depends only on `seed`.
 * @param {number} seed
 * @returns {Pick}
 */
function picker(seed) {
  let state = seed;
  return (items) => {
    state = (state * 48271) % 2147483647;
    return /** @type {any} */ (items[state % items.length]);
  };
}

/**
 * Returns the files of a project, and the paths of those that have the server's code or data.
 * @param {Pick} pick
 */
function randomProject(pick) {
  /** @type {Record<string, string>} */
  const files = { "public/client.js": "alert(1);" };
  /** @type {string[]} */
  const secrets = [];
  const add = (/** @type {string} */ extension, /** @type {string} */ content) => {
    const path = join(pick(DIRECTORIES), `${secrets.length}.${extension}`);
    secrets.push(path);
    files[path] = content;
    return path;
  };

  const entry = add("js", "export default { fetch() {} };\n");
  const modules = [entry];
  for (let count = 0; count < 6; count++) {
    const importer = pick(modules);
    const [extension = "", content = ""] = pick([
      ["js", "export default 1;\n"],
      ["ts", "export default 1 as number;\n"],
      ["json", "1"],
      ["html", "<p>"],
      ["txt", "key"],
    ]);
    const path = add(extension, content);
    const specifier = JSON.stringify(`./${relative(dirname(importer), path)}`);
    files[importer] += pick([
      `import v${count} from ${specifier}; console.log(v${count});\n`,
      `import(${specifier}).then(console.log);\n`,
      `console.log(require(${specifier}));\n`,
    ]);
    if (extension === "ts" && !path.startsWith("node_modules")) {
      const compiled = path.replace(/ts$/, "js");
      files[compiled] = "";
      secrets.push(compiled);
    }
    if (extension === "js") modules.push(path);
  }

  // A framework has generated these from files that the bundler never opens.
  for (const path of modules.filter((path) => !path.startsWith("node_modules") && pick([true, false]))) {
    const original = add("svelte", "<script>");
    const map = add("map", "");
    files[map] = JSON.stringify({ version: 3, mappings: "", sources: [relative(dirname(map), original)] });
    files[path] += `//# sourceMappingURL=${encodeURI(relative(dirname(path), map))}\n`;
  }
  return { files, entry, secrets };
}

test("the sources of a bundle are exactly the files that it was built from or into", async () => {
  for (let seed = 1; seed <= PROJECTS; seed++) {
    const { files, entry, secrets } = randomProject(picker(seed));
    const { sources } = await build(files, { entry, assets_directory: "public" });

    assert.deepEqual(sources.filter((path) => path in files).sort(), secrets.sort(), `seed ${seed}`);
  }
});

test("the files that are imported only for their types are sources", async () => {
  const server = {
    "index.ts": `/// <reference path="./globals.d.ts" />
      import type { A } from "./types.js";
      import { type B } from "@/aliased";
      import { C } from "./elided.js";
      export type * from "./declared.js";
      export type D = typeof import("./config.json");
      import type { Missing } from "./missing";
      // import "./commented.js";
      export const page = \`<script type="module">
        import { start } from "./client.js";
      </script>\`;`,
    "globals.d.ts": "declare const a: 1;",
    "types.ts": 'import "./index"; export * from "./nested";',
    "nested/index.d.ts": 'import { key } from "../key.js"; export const a: typeof key;',
    "key.js": '/** @type {import("./documented").Key} */ export const key = "secret";',
    "documented.ts": "",
    "src/aliased.tsx": "",
    "elided.js": "export class C {}",
    "elided.d.ts": "",
    "declared.d.ts": "",
    "config.json": "{}",
  };
  const tsconfig = JSON.stringify({ compilerOptions: { paths: { "@/*": ["./src/*"] } } });
  const files = { ...server, "tsconfig.json": tsconfig, "client.js": "", "commented.js": "" };
  const { sources } = await build(files, { assets_directory: "." });

  assert.deepEqual(sources.filter((path) => path in files).sort(), Object.keys(server).sort());
});
