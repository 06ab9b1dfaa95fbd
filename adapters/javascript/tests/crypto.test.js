// The guest's secret-key cryptography, compared with that of Node.js.

import assert from "node:assert/strict";
import { test } from "node:test";
import { importGuest } from "./support.js";

/** @type {SubtleCrypto} */
const guest = importGuest("crypto/subtle.ts", {}).secretKeyMethods;
const bytes = (/** @type {number} */ length) => Uint8Array.from({ length }, (_, index) => index + 1);

/** @param {(subtle: SubtleCrypto) => Promise<unknown>} operation */
async function assertSameAsNode(operation) {
  assert.deepEqual(await operation(guest), await operation(crypto.subtle));
}

test("HMAC matches for short and long keys, and after the key's buffer has changed", async () => {
  for (const hash of ["SHA-1", "SHA-256", "SHA-384", "SHA-512"]) {
    for (const length of [1, 64, 200]) {
      await assertSameAsNode(async (subtle) => {
        const secret = bytes(length);
        const key = await subtle.importKey("raw", secret, { name: "HMAC", hash }, true, ["sign", "verify"]);
        secret.fill(0);
        const signature = await subtle.sign("HMAC", key, bytes(9));
        const verify = (/** @type {BufferSource} */ candidate) => subtle.verify("HMAC", key, candidate, bytes(9));
        const verdicts = await Promise.all([signature, signature.slice(0, 8), bytes(signature.byteLength)].map(verify));
        return [signature, verdicts, await subtle.exportKey("jwk", key)];
      });
    }
  }
});

test("PBKDF2 and HKDF match over several blocks", async () => {
  for (const name of ["PBKDF2", "HKDF"]) {
    await assertSameAsNode(async (subtle) => {
      const key = await subtle.importKey("raw", bytes(5), name, false, ["deriveBits"]);
      return subtle.deriveBits({ name, hash: "SHA-256", salt: bytes(0), info: bytes(3), iterations: 20 }, key, 600);
    });
  }
});

test("AES matches in each mode", async () => {
  for (const name of ["AES-GCM", "AES-CBC", "AES-CTR"]) {
    await assertSameAsNode(async (subtle) => {
      const key = await subtle.importKey("raw", bytes(32), name, false, ["encrypt", "decrypt"]);
      const algorithm = { name, iv: bytes(16), counter: bytes(16), length: 64, additionalData: bytes(2) };
      const encrypted = await subtle.encrypt(algorithm, key, bytes(40).subarray(1));
      return [encrypted, await subtle.decrypt(algorithm, key, encrypted)];
    });
  }
});

test("a forged ciphertext, a wrong usage and the export of a protected key are rejected", async () => {
  const key = await guest.generateKey({ name: "AES-GCM", length: 128 }, false, ["decrypt"]);
  const algorithm = { name: "AES-GCM", iv: bytes(12) };
  await assert.rejects(guest.decrypt(algorithm, key, bytes(32)), { name: "OperationError" });
  await assert.rejects(guest.encrypt(algorithm, key, bytes(1)), { name: "InvalidAccessError" });
  await assert.rejects(guest.exportKey("raw", key), { name: "InvalidAccessError" });
});

test("an empty HMAC key is rejected", async () => {
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  await assert.rejects(guest.importKey("raw", bytes(0), algorithm, false, ["sign"]), { name: "DataError" });
});

test("a derivation without a length is rejected instead of giving an empty hash", async () => {
  const key = await guest.importKey("raw", bytes(5), "PBKDF2", false, ["deriveBits"]);
  const algorithm = { name: "PBKDF2", hash: "SHA-256", salt: bytes(1), iterations: 1 };
  await assert.rejects(guest.deriveBits(algorithm, key, null), { name: "OperationError" });
});
