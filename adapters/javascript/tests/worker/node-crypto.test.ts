// Hashes and key derivation of `node:crypto`. The expected bytes are those of Node.js.

import crypto, { hkdf, hkdfSync, pbkdf2, pbkdf2Sync, scrypt, scryptSync } from "node:crypto";
import { promisify } from "node:util";
import { differs, equal, fails, hex, outcome, test, utf8 } from "./harness.ts";

const PBKDF2 = "ea6c014dc72d6f8ccd1ed92ace1d41f0d8de8957";
const SCRYPT = "16621b1eaeba1a929f0b199dff129ab5";

test("pbkdf2 takes strings and bytes", async () => {
  equal(crypto.pbkdf2Sync("password", "salt", 2, 20, "sha1").toString("hex"), PBKDF2);
  equal((await promisify(pbkdf2)(utf8("a password").subarray(2), utf8("salt"), 2, 20, "SHA1")).toString("hex"), PBKDF2);
});

test("pbkdf2 rejects invalid arguments at once", async () => {
  await fails(() => pbkdf2("password", "salt", 0, 20, "sha1", () => {}), "ERR_OUT_OF_RANGE");
  await fails(() => pbkdf2Sync("password", "salt", 2 ** 32 + 1, 20, "sha1"), "ERR_OUT_OF_RANGE");
  await fails(() => pbkdf2Sync("password", "salt", 1, -1, "sha1"), "ERR_OUT_OF_RANGE");
  await fails(() => pbkdf2Sync("password", "salt", 1, 20, "unknown"), /digest/i);
  await fails(() => pbkdf2Sync(undefined as never, "salt", 1, 20, "sha1"), "TypeError");
});

test("scrypt takes its options by either name, and has defaults", () => {
  const aliases = { cost: 32, blockSize: 2, parallelization: 3 };

  equal(scryptSync("", "", 16, { N: 16, r: 1, p: 1 }).toString("hex"), "77d6576238657b203b19ca42c18a0497");
  equal(crypto.scryptSync("pässword", "salt", 16, aliases).toString("hex"), SCRYPT);
  equal(scryptSync("password", "salt", 16, { N: 16, r: 0 }).toString("hex"), "f876178f94837d8721ec9d794a5e6232");
});

test("scrypt calls back after it has returned", async () => {
  const events: string[] = [];
  await new Promise((resolve) => {
    scrypt("pässword", "salt", 16, { N: 32, r: 2, p: 3 }, (error, key) =>
      resolve(events.push(error?.message ?? key.toString("hex"))),
    );
    events.push("returned");
  });
  equal(events, ["returned", SCRYPT]);
});

test("scrypt rejects a cost that is invalid or exceeds maxmem", async () => {
  const derive = (options: object) => outcome(() => scryptSync("password", "salt", 16, options).length);
  const needed = 128 * 2 * (32 + 2 + 3);
  const error = differs({ reason: "the error is that of Node.js", coracle: "RangeError", workerd: "Error" });

  equal(await derive({ N: 32, r: 2, p: 3, maxmem: needed }), 16);
  equal(await derive({ N: 32, r: 2, p: 3, maxmem: needed / 2 }), error);
  equal(await derive({ N: 32768 }), error);
  equal(await derive({ N: 24 }), error);
  equal(await derive({ N: 65536, r: 1 }), error);
});

test("hkdf is right over several blocks, and has at most 255", async () => {
  const derived = hkdfSync("sha256", "key", "salt", "info", 40);

  equal(hex(derived.slice(32)), "ce99106e2585ace6");
  equal(await promisify(hkdf)("sha256", crypto.createSecretKey(utf8("key")), "salt", "info", 40), derived);
  await fails(() => hkdfSync("sha256", "key", "salt", "info", 255 * 32 + 1), "RangeError");
});

test("a copy of a hash continues independently", () => {
  const hash = crypto.createHash("md5").update("a");

  equal(hash.copy().update("bc").digest("hex"), "900150983cd24fb0d6963f7d28e17f72");
  equal(hash.digest("hex"), "0cc175b9c0f1b6a831c399e269772661");
});
