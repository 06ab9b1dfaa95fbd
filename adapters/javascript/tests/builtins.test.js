import assert from "node:assert/strict";
import { builtinModules } from "node:module";
import { test } from "node:test";
import { build, load } from "./support.js";

const LIBRARY = "node_modules/library/index.js";
const USES_LIBRARY = { "index.ts": 'export * from "library";' };

test("every built-in loads", async () => {
  const names = builtinModules.filter((name) => !name.startsWith("_") && !name.startsWith("node:"));
  const imports = names.map((name, index) => `export * as m${index} from "node:${name}";`);
  const { app } = await load({ ...USES_LIBRARY, [LIBRARY]: imports.join("\n") });

  assert.equal(Object.keys(app).length, names.length);
});

test("a function that needs an operating system throws when it is called", async () => {
  const { app } = await load({
    ...USES_LIBRARY,
    [LIBRARY]: `import { spawn } from "child_process"; import { createECDH } from "crypto"; import dgram from "dgram";
      import fs from "fs"; import net from "net"; import tls from "tls"; import { Worker } from "worker_threads";
      export const calls = {
        "child_process.spawn": () => spawn("date"),
        "crypto.createECDH": () => createECDH("prime256v1"),
        "dgram.createSocket": () => dgram.createSocket("udp4"),
        "fs.readFileSync": () => fs.readFileSync("a"),
        "net.Socket.connect": () => new net.Socket().connect(1),
        "tls.connect": () => tls.connect(1),
        "worker_threads.Worker": () => new Worker("a"),
      };`,
  });

  for (const [name, call] of Object.entries(app.calls)) {
    const message = `${name} is not available as Wasm: to run on Node.js, set target = "linux" in coracle.toml`;
    assert.throws(call, { message });
  }
});

test("an import works before another module has required the same built-in", async () => {
  const { app } = await load({
    "index.ts": `import { createHash, constants } from "node:crypto"; import { isIP } from "node:net";
      import { EOL } from "node:os"; import { stripVTControlCharacters } from "node:util"; import { existsSync } from "node:fs";
      export { default as later } from "./later.cjs";
      export const hash = createHash("md5").update("a").digest("hex");
      export const values = [constants.RSA_PKCS1_PADDING, isIP("1.1.1.1"), EOL, typeof stripVTControlCharacters, existsSync("a")];`,
    "later.cjs": `module.exports = () =>
      [require("crypto"), require("net"), require("os"), require("util"), require("fs")];`,
  });

  assert.equal(app.hash, "0cc175b9c0f1b6a831c399e269772661");
  assert.deepEqual([...app.values], [1, 4, "\n", "function", false]);
});

test("node:timers runs an immediate later", async () => {
  const { app } = await load({
    "index.ts": `import { setImmediate } from "node:timers";
      export const order = [];
      await new Promise((resolve) => { setImmediate(() => resolve(order.push("later"))); order.push("now"); });`,
  });

  assert.deepEqual([...app.order], ["now", "later"]);
});

test("an unused built-in adds no code", async () => {
  const { layers } = await build({
    "index.ts": 'import "node:async_hooks"; import "node:crypto"; import "node:fs"; export default async () => {};',
  });

  assert.doesNotMatch(layers[0]?.["/coracle/dependencies.js"] ?? "", /unenv|crypto|Promise/);
  assert.match(layers[1]?.["/coracle/source.js"] ?? "", /async \(\) =>/);
});
