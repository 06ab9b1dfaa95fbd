// HMAC, AES and key derivation of `crypto.subtle`. The expected bytes are OpenSSL's.

import { differs, equal, fails, hex, outcome, test } from "./harness.ts";

const { subtle } = crypto;
const bytes = (length: number) => Uint8Array.from({ length }, (_, index) => index + 1);
const PBKDF2 = { name: "PBKDF2", hash: "SHA-256", salt: bytes(3), iterations: 20 };
const HMAC = { name: "HMAC", hash: "SHA-256" };

test("HMAC is right for short and long keys, and after the key's buffer has changed", async () => {
  const prefixes = {
    "SHA-1": ["6d4049ccf2856887", "2bf8016bd0bab6ca", "47b2d17c5bfa546f"],
    "SHA-256": ["169b9e33c4be6169", "1e78c3fd4ffeedcf", "e4ccb8e14e344082"],
    "SHA-384": ["639379d075bba76f", "8e2f178c63e62638", "3bb04026bda31b78"],
    "SHA-512": ["cdbc7c11ea2a57b7", "8b534737e94c5a92", "d43b34b9f620783e"],
  };
  for (const [hash, expected] of Object.entries(prefixes)) {
    for (const [index, secret] of [1, 64, 200].map(bytes).entries()) {
      const key = await subtle.importKey("raw", secret, { name: "HMAC", hash }, false, ["sign"]);
      secret.fill(0);
      equal(hex(await subtle.sign("HMAC", key, bytes(9))).slice(0, 16), expected[index]);
    }
  }
});

test("HMAC accepts only the whole signature", async () => {
  const key = (await subtle.generateKey(HMAC, false, ["sign", "verify"])) as CryptoKey;
  const signature = await subtle.sign("HMAC", key, bytes(9));
  const verify = (candidate: BufferSource) => subtle.verify("HMAC", key, candidate, bytes(9));

  equal(await Promise.all([signature, signature.slice(0, 8), bytes(32)].map(verify)), [true, false, false]);
});

test("a secret key round-trips as a JWK", async () => {
  const jwk = { kty: "oct", k: "-_8", alg: "HS256", ext: true, key_ops: ["sign"] };
  const key = await subtle.importKey("jwk", jwk, HMAC, true, ["sign"]);

  equal(await subtle.exportKey("raw", key), Uint8Array.of(0xfb, 0xff).buffer);
  equal(await subtle.exportKey("jwk", key), jwk);
});

test("an HMAC key that is empty or not of its `length` is rejected", async () => {
  await fails(() => subtle.importKey("raw", bytes(16), { ...HMAC, length: 256 }, false, ["sign"]), "DataError");
  await fails(() => subtle.importKey("raw", bytes(0), HMAC, false, ["sign"]), "DataError");
});

test("PBKDF2 is right over several blocks, with each hash", async () => {
  const key = await subtle.importKey("raw", bytes(5), "PBKDF2", false, ["deriveBits"]);
  const suffixes = {
    "SHA-1": "250f791107a8481d",
    "SHA-256": "c15a99282215ca25",
    "SHA-384": "abeb08aad87c563f",
    "SHA-512": "8fc671264e753cad",
  };
  for (const [hash, expected] of Object.entries(suffixes)) {
    const derived = await subtle.deriveBits({ ...PBKDF2, hash }, key, 600);
    equal(derived.slice(67), Uint8Array.fromHex(expected).buffer);
  }
});

test("PBKDF2 derives a key from an empty password and salt", async () => {
  const password = await subtle.importKey("raw", bytes(0), "PBKDF2", false, ["deriveKey"]);
  const parameters = { ...PBKDF2, salt: bytes(0), iterations: 1 };
  const key = await subtle.deriveKey(parameters, password, { ...HMAC, length: 64 }, true, ["sign"]);

  equal(hex(await subtle.exportKey("raw", key)), "f7ce0b653d2d72a4");
});

test("PBKDF2 rejects parameters that would give a weak or empty hash", async () => {
  const key = await subtle.importKey("raw", bytes(5), "PBKDF2", false, ["deriveBits"]);

  await fails(() => subtle.deriveBits(PBKDF2, key, null), "OperationError");
  await fails(() => subtle.deriveBits(PBKDF2, key, 12), "OperationError");
  await fails(() => subtle.deriveBits({ ...PBKDF2, iterations: 0 }, key, 256), "OperationError");
  await fails(() => subtle.deriveBits({ ...PBKDF2, iterations: 2 ** 32 + 1 }, key, 256), "TypeError");

  const result = await outcome(() => subtle.deriveBits({ ...PBKDF2, iterations: 2 ** 31 + 1 }, key, 256));
  equal(
    result,
    differs({ reason: "the standard's type is unsigned", coracle: "OperationError", workerd: "TypeError" }),
  );
});

test("HKDF is right over several blocks, and has at most 255", async () => {
  const key = await subtle.importKey("raw", bytes(5), "HKDF", false, ["deriveBits"]);
  const algorithm = { name: "HKDF", hash: "SHA-256", salt: bytes(0), info: bytes(3) };

  equal(hex((await subtle.deriveBits(algorithm, key, 600)).slice(59)), "b67c76d8e7387ed056155ac65189318f");
  await fails(() => subtle.deriveBits(algorithm, key, 256 * 256), "OperationError");
});

test("AES is right in each mode", async () => {
  const ciphertexts = {
    "AES-GCM": "cc45a733462dd49f4f872935d75e5b2638191cc071417d2460d7daa8f30a13120bf52a",
    "AES-CBC": "0b5bb08b44e11111b13475ac594a0fd19dafcb02cd4afba4795fd4acac1fed6e",
    "AES-CTR": "4d02542231347a76934c58f3ee5bcf6f836528",
  };
  for (const [name, expected] of Object.entries(ciphertexts)) {
    const key = await subtle.importKey("raw", bytes(32), name, false, ["encrypt", "decrypt"]);
    const algorithm = { name, iv: bytes(16), counter: bytes(16), length: 64, additionalData: bytes(2) };
    const encrypted = await subtle.encrypt(algorithm, key, bytes(20).subarray(1));

    equal(hex(encrypted), expected);
    equal(await subtle.decrypt(algorithm, key, encrypted), bytes(20).slice(1).buffer);
  }
});

test("a forged ciphertext, a wrong usage and the export of a protected key are rejected", async () => {
  const key = await subtle.generateKey({ name: "AES-GCM", length: 128 }, false, ["decrypt"]);
  const algorithm = { name: "AES-GCM", iv: bytes(12) };

  await fails(() => subtle.decrypt(algorithm, key, bytes(32)), "OperationError");
  await fails(() => subtle.encrypt(algorithm, key, bytes(1)), "InvalidAccessError");
  await fails(() => subtle.exportKey("raw", key), "InvalidAccessError");
});

test("AES-CTR wraps its counter within `length` bits, and never repeats it", async () => {
  const key = await subtle.importKey("raw", bytes(16), "AES-CTR", false, ["encrypt"]);
  const keyStream = async (lastByte: number, length: number, size: number) => {
    const counter = Uint8Array.of(...bytes(15), lastByte);
    return hex(await subtle.encrypt({ name: "AES-CTR", counter, length }, key, new Uint8Array(size)));
  };

  equal(await keyStream(0x1f, 4, 40), (await keyStream(0x1f, 128, 16)) + (await keyStream(0x10, 128, 24)));
  await fails(() => keyStream(0, 1, 33), "OperationError");
  await fails(() => keyStream(0, 0, 1), "OperationError");
  await fails(() => keyStream(0, 129, 1), "OperationError");
});

test("a secret key has only the usages of its algorithm", async () => {
  await fails(() => subtle.importKey("raw", bytes(16), HMAC, false, ["encrypt"]), "SyntaxError");
  await fails(() => subtle.importKey("raw", bytes(16), HMAC, false, []), "SyntaxError");
  await fails(() => subtle.generateKey({ name: "AES-GCM", length: 128 }, false, ["sign"]), "SyntaxError");
  await fails(() => subtle.importKey("raw", bytes(16), "HKDF", false, ["sign"]), "SyntaxError");
  await fails(() => subtle.importKey("raw", bytes(16), "PBKDF2", true, ["deriveBits"]), "SyntaxError");
});

test("the restrictions of a secret JWK apply", async () => {
  const jwk = { kty: "oct", k: "AAAAAAAAAAAAAAAAAAAAAA", use: "enc", alg: "A128GCM" };
  const importWith = (members: JsonWebKey) =>
    subtle.importKey("jwk", { ...jwk, ...members }, "AES-GCM", true, ["encrypt"]);

  equal((await importWith({})).type, "secret");
  for (const members of [{ ext: false }, { key_ops: ["decrypt"] }, { use: "sig" }, { alg: "A128CBC" }]) {
    await fails(() => importWith(members), "DataError");
  }
});
