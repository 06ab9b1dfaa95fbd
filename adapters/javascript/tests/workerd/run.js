// Runs the Worker in `../worker` on workerd, which shows that its tests expect what the platform does.
//
//   node run.js [NAME...]

import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import esbuild from "esbuild";
import { Miniflare } from "miniflare";

const PROJECT = fileURLToPath(new URL("../worker", import.meta.url));
const SUFFIX = ".test.ts";

const config = JSON.parse(readFileSync(join(PROJECT, "wrangler.jsonc"), "utf8"));
const bindings = (/** @type {{binding: string}[]} */ resources) => resources.map(({ binding }) => binding);

const { outputFiles } = await esbuild.build({
  absWorkingDir: fileURLToPath(new URL(".", import.meta.url)),
  entryPoints: [join(PROJECT, config.main)],
  write: false,
  bundle: true,
  format: "esm",
  conditions: ["workerd", "worker", "browser"],
  external: ["node:*", "cloudflare:*"],
  // An alias is resolved in the working directory.
  alias: { bcrypt: "bcryptjs", bcryptjs: "bcryptjs" },
});

const workerd = new Miniflare({
  modules: [{ type: "ESModule", path: "index.js", contents: outputFiles[0]?.text }],
  compatibilityDate: config.compatibility_date,
  compatibilityFlags: config.compatibility_flags,
  d1Databases: bindings(config.d1_databases),
  kvNamespaces: bindings(config.kv_namespaces),
  // Miniflare would download a sample of `request.cf`.
  cf: false,
});

const files = readdirSync(PROJECT).filter((file) => file.endsWith(SUFFIX));
const names = process.argv.length > 2 ? process.argv.slice(2) : files.map((file) => file.slice(0, -SUFFIX.length));
try {
  for (const name of names) {
    const response = await workerd.dispatchFetch(`http://localhost/${name}`);
    process.stdout.write(await response.text());
    if (!response.ok) process.exitCode = 1;
  }
} finally {
  await workerd.dispose();
}
