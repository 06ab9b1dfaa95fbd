import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import { promisify } from "node:util";
import zlib from "node:zlib";
import { load } from "./support.js";

test("serve() provides the handler, also when it is called after loading", async () => {
  const { app, warnings } = await load({
    "index.ts": `import "dotenv/config"; import { serve } from "@hono/node-server";
      export const seen = {};
      setTimeout(() => serve({ fetch: () => "served", port: 80 }, ({ port }) => { seen.port = port; }), 1);`,
  });

  assert.equal(app.default.fetch(), "served");
  assert.equal(app.seen.port, 80);
  assert.deepEqual(warnings, []);
});

test("Bun.serve provides the handler beside the exported ones", async () => {
  const index = 'Bun.serve({ fetch: () => Bun.env.NAME }); export default { scheduled: () => "tick" };';
  const { app } = await load({ "index.ts": index }, {}, { NAME: "bun" });

  assert.equal(await app.default.fetch(), "bun");
  assert.equal(app.default.scheduled(), "tick");
});

test("cloudflare:workers exports the env", async () => {
  const env = { NAME: "a" };
  const { app } = await load({ "index.ts": 'export { env } from "cloudflare:workers";' }, {}, env);

  assert.equal(app.env, env);
});

test("serveStatic maps paths below its root to the assets directory", async () => {
  const ASSETS = { fetch: async (/** @type {Request} */ request) => new Response(new URL(request.url).pathname) };
  const options = { assets_directory: "static", bindings: { ASSETS: /** @type {const} */ ({ type: "assets" }) } };
  const { app } = await load({ "index.ts": 'export { serveStatic } from "hono/bun";' }, options, { ASSETS });

  const get = async (/** @type {object} */ options, /** @type {string} */ path) => {
    const newResponse = (/** @type {ReadableStream} */ body) => new Response(body).text();
    return app.serveStatic(options)({ req: { path, raw: new Request("http://app") }, newResponse }, () => "next");
  };
  assert.equal(await get({ root: "./" }, "/static/a b.css"), "/a%20b.css");
  assert.equal(await get({ root: "./" }, "/package.json"), "next");
  assert.equal(await get({ root: "/app/static" }, "/docs"), "/docs/index.html");
  assert.equal(await get({ root: "static/inner" }, "/../a.css"), "/inner/a.css");
  assert.equal(await get({ path: "./static/icon.png" }, "/favicon.ico"), "/icon.png");
  assert.throws(() => app.serveStatic({ root: "other" }), /only the files in static are deployed/);
});

test("built-ins give the results of Node.js", async () => {
  const script = `
    const crypto = require("node:crypto");
    const { Readable } = require("stream");
    const EventEmitter = require("events");
    function Legacy() { EventEmitter.call(this); }
    require("util").inherits(Legacy, EventEmitter);
    require("assert").deepStrictEqual({ a: [1] }, { a: [1] });
    module.exports = Readable.from(["a", "b"]).toArray().then((chunks) => JSON.stringify([
      chunks,
      new Legacy().emit("event"),
      crypto.createHash("SHA-256").update("é").update("ff", "hex").digest("base64url"),
      crypto.createHmac("md5", crypto.createSecretKey(Buffer.from("key"))).update("a").digest("hex"),
      crypto.timingSafeEqual(Buffer.from("ab"), Buffer.from("ac")),
      crypto.randomBytes(70000).subarray(69000).some(Boolean),
      crypto.randomInt(5, 6),
      Buffer.from("-_8", "base64url").toString("hex"),
      require("path").join("a/b", "../c.txt"),
      require("url").parse("http://a/b?c=d", true).query.c,
      require("util").format("%s %d %j", "a", 1, {}),
    ]));`;
  const module = { exports: "" };
  new Function("module", "require", script)(module, createRequire(import.meta.url));

  const { app } = await load({ "index.ts": 'export { default } from "./script.cjs";', "script.cjs": script });
  assert.equal(await app.default, await module.exports);
});

test("zlib exchanges data with Node.js in every form", async () => {
  const { app } = await load({ "index.ts": 'export * from "node:zlib"; export { Buffer } from "buffer";' });
  const text = "é".repeat(100_000);

  assert.equal(zlib.inflateSync(app.deflateSync(text, { level: 9, memLevel: undefined })).toString(), text);
  assert.equal(zlib.inflateRawSync(app.deflateRawSync("")).toString(), "");
  assert.equal(app.inflateRawSync(zlib.deflateRawSync(text)).toString(), text);
  assert.equal(app.unzipSync(zlib.deflateSync(text)).toString(), text);
  assert.equal(zlib.gunzipSync(await promisify(app.gzip)(text)).toString(), text);

  const compressed = await app.createGzip().end(text).toArray();
  const gunzip = app.createGunzip();
  gunzip.write(app.Buffer.concat(compressed));
  assert.equal(Buffer.concat(await gunzip.end(app.gzipSync("!")).toArray()).toString(), `${text}!`);
});

test("zlib rejects truncated, corrupt and oversized data", async () => {
  const { app } = await load({ "index.ts": 'export * from "node:zlib"; export { Buffer } from "buffer";' });
  const data = app.gzipSync("text");

  assert.throws(() => app.gunzipSync(data.subarray(0, -1)), { code: "Z_BUF_ERROR" });
  assert.throws(() => app.gunzipSync(data, { maxOutputLength: 3 }), { code: "ERR_BUFFER_TOO_LARGE" });
  await assert.rejects(promisify(app.inflate)(data), { code: "Z_DATA_ERROR" });
  await assert.rejects(app.createGunzip().end(data.subarray(0, -1)).toArray(), { code: "Z_BUF_ERROR" });
});
