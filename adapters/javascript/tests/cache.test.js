import assert from "node:assert/strict";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { gzipSync } from "node:zlib";
import { cachedDirectory, cachedEngine, prebuiltEngineName } from "../builder/toolchain.js";
import { temporaryDirectory } from "./support.js";

test("a failed fill leaves no entry", async () => {
  const cache = temporaryDirectory();

  await assert.rejects(
    cachedDirectory(join(cache, "key"), () => Promise.reject(new Error("interrupted"))),
    /interrupted/,
  );
  assert.deepEqual(readdirSync(cache), []);
});

test("concurrent fills leave one entry, which is reused", async () => {
  const cache = temporaryDirectory();
  const entry = join(cache, "key");
  const fill = (/** @type {string} */ name) =>
    cachedDirectory(entry, async (directory) => writeFileSync(join(directory, name), ""));

  await Promise.all([fill("first"), fill("second")]);
  await fill("third");

  assert.deepEqual(readdirSync(cache), ["key"]);
  assert.deepEqual(readdirSync(entry), ["first"]);
});

test("the engine of a release needs no compiler", async () => {
  const cache = temporaryDirectory();
  const releaseFiles = temporaryDirectory();
  writeFileSync(join(releaseFiles, prebuiltEngineName()), gzipSync("engine"));

  assert.equal(readFileSync(await cachedEngine(cache, releaseFiles), "utf8"), "engine");
  assert.deepEqual(readdirSync(cache), ["engine"]);
});
