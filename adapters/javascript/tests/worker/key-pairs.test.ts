// RSA, ECDSA and Ed25519 of `crypto.subtle`. OpenSSL has made the keys and signatures in `key-pairs.json`.

import { differs, equal, fails, outcome, test, utf8 } from "./harness.ts";
import vectors from "./key-pairs.json";

const { subtle } = crypto;
const { RSA, Ed25519, "P-256": P256, "P-384": P384, "P-521": P521 } = vectors;
const MESSAGE = utf8("signed");

const pkcs1 = (hash: string) => ({ name: "RSASSA-PKCS1-v1_5", hash });
const pss = (hash: string, saltLength: number) => ({ name: "RSA-PSS", hash, saltLength });
const ecdsa = (namedCurve: string, hash: string) => ({ name: "ECDSA", namedCurve, hash });
const RS256 = pkcs1("SHA-256");
const ES256 = ecdsa("P-256", "SHA-256");
const EDDSA = { name: "Ed25519" };

const SCHEMES = [
  { alg: "RS256", algorithm: RS256, pair: RSA, signature: RSA.signatures.RS256 },
  { alg: "RS512", algorithm: pkcs1("SHA-512"), pair: RSA, signature: RSA.signatures.RS512 },
  { alg: "PS256", algorithm: pss("SHA-256", 32), pair: RSA, signature: RSA.signatures.PS256 },
  { alg: "PS384", algorithm: pss("SHA-384", 48), pair: RSA, signature: RSA.signatures.PS384 },
  { alg: "ES256", algorithm: ES256, pair: P256, signature: P256.signatures.ES256 },
  { alg: "ES384", algorithm: ecdsa("P-384", "SHA-384"), pair: P384, signature: P384.signatures.ES384 },
  { alg: "ES512", algorithm: ecdsa("P-521", "SHA-512"), pair: P521, signature: P521.signatures.ES512 },
  { alg: "EdDSA", algorithm: EDDSA, pair: Ed25519, signature: Ed25519.signatures.EdDSA },
];

const decode = (base64: string) => Uint8Array.fromBase64(base64);

function publicJwk({ kty, crv, x, y, n, e }: JsonWebKey): JsonWebKey {
  return { kty, crv, x, y, n, e };
}

function importPublic(pair: { spki: string }, algorithm: Algorithm, usages: KeyUsage[] = ["verify"]) {
  return subtle.importKey("spki", decode(pair.spki), algorithm, true, usages);
}

function importPrivate(pair: { pkcs8: string }, algorithm: Algorithm, usages: KeyUsage[] = ["sign"]) {
  return subtle.importKey("pkcs8", decode(pair.pkcs8), algorithm, true, usages);
}

function importJwk(jwk: JsonWebKey, algorithm: Algorithm) {
  return subtle.importKey("jwk", jwk, algorithm, true, [jwk.d ? "sign" : "verify"]);
}

for (const { alg, algorithm, pair, signature } of SCHEMES) {
  test(`${alg} verifies a signature of only its message`, async () => {
    const key = await importJwk({ ...publicJwk(pair.jwk), alg, use: "sig" }, algorithm);
    const verify = (bytes: BufferSource, message: BufferSource) => subtle.verify(algorithm, key, bytes, message);

    equal(await verify(decode(signature), utf8("unsigned").subarray(2)), true);
    equal(await verify(decode(signature), utf8("other")), false);
    equal(await verify(decode(signature).fill(0), MESSAGE), false);
  });

  test(`${alg} signs`, async () => {
    const made = await subtle.sign(algorithm, await importPrivate(pair, algorithm), MESSAGE);

    equal(await subtle.verify(algorithm, await importPublic(pair, algorithm), made, MESSAGE), true);
    if (/^(RS|Ed)/.test(alg)) equal(made, decode(signature).buffer);
  });

  test(`${alg} keys convert between formats`, async () => {
    const attributes = { ext: true, alg: algorithm.name === "ECDSA" ? undefined : alg };
    const exported = await subtle.exportKey("jwk", await importPublic(pair, algorithm));
    equal(exported, { ...publicJwk(pair.jwk), ...attributes, key_ops: ["verify"] });
    equal(await subtle.exportKey("spki", await importJwk(exported, algorithm)), decode(pair.spki).buffer);

    const pkcs8 = await subtle.exportKey("pkcs8", await importJwk(pair.jwk, algorithm));
    const key = await subtle.importKey("pkcs8", pkcs8, algorithm, true, ["sign"]);
    equal(await subtle.exportKey("jwk", key), { ...pair.jwk, ...attributes, key_ops: ["sign"] });
  });

  if (pair === RSA) continue;
  test(`${alg} generates a pair, whose public key round-trips as raw bytes`, async () => {
    const { publicKey, privateKey } = (await subtle.generateKey(algorithm, false, ["sign", "verify"])) as CryptoKeyPair;
    const attributes = (key: CryptoKey) => [key.type, key.extractable, key.usages];
    equal(attributes(publicKey), ["public", true, ["verify"]]);
    equal(attributes(privateKey), ["private", false, ["sign"]]);

    const raw = await subtle.exportKey("raw", publicKey);
    const key = await subtle.importKey("raw", raw, algorithm, false, ["verify"]);
    equal(await subtle.verify(algorithm, key, await subtle.sign(algorithm, privateKey, utf8("")), utf8("")), true);
    equal((await subtle.exportKey("jwk", publicKey)).d, undefined);
  });
}

test("a key describes its algorithm, whose name may have any case", async () => {
  const rsa = await importPublic(RSA, { ...RS256, name: "rsassa-pkcs1-V1_5" });
  const publicExponent = Uint8Array.of(1, 0, 1);

  equal(rsa instanceof CryptoKey, true);
  equal(rsa.algorithm, { name: "RSASSA-PKCS1-v1_5", modulusLength: 2048, publicExponent, hash: { name: "SHA-256" } });
  equal((await importPublic(P256, ES256)).algorithm, { name: "ECDSA", namedCurve: "P-256" });
  equal((await importPublic(Ed25519, EDDSA)).algorithm, EDDSA);
});

test("a modulus with a leading zero is accepted", async () => {
  const options = { alphabet: "base64url", omitPadding: true } as const;
  const n = Uint8Array.of(0, ...Uint8Array.fromBase64(RSA.jwk.n, options)).toBase64(options);
  const key = await importJwk({ ...publicJwk(RSA.jwk), n }, RS256);

  equal((key.algorithm as RsaKeyAlgorithm).modulusLength, 2048);
  equal(await subtle.verify(RS256, key, decode(RSA.signatures.RS256), MESSAGE), true);
});

test("a truncated signature is invalid", async () => {
  equal(await subtle.verify(RS256, await importPublic(RSA, RS256), new Uint8Array(), MESSAGE), false);
  equal(await subtle.verify(ES256, await importPublic(P256, ES256), new Uint8Array(63), MESSAGE), false);
});

test("a key cannot have the usage of its counterpart, and a private key needs one", async () => {
  await fails(() => importPublic(RSA, RS256, ["sign"]), "SyntaxError");
  await fails(() => importPrivate(P256, ES256, ["verify"]), "SyntaxError");
  await fails(() => importPrivate(P256, ES256, []), "SyntaxError");
  await fails(() => subtle.generateKey(ES256, true, ["verify"]), "SyntaxError");
  await fails(() => subtle.generateKey(ES256, true, ["sign", "encrypt"]), "SyntaxError");
});

test("a key works only for its algorithm and usages", async () => {
  const key = await importPublic(RSA, RS256);
  const unusable = await importPublic(RSA, RS256, []);

  await fails(() => subtle.sign(RS256, key, MESSAGE), "InvalidAccessError");
  await fails(() => subtle.verify(RS256, unusable, MESSAGE, MESSAGE), "InvalidAccessError");
  for (const algorithm of [pss("SHA-256", 32), ES256, "HMAC"]) {
    await fails(() => subtle.verify(algorithm, key, MESSAGE, MESSAGE), "InvalidAccessError");
  }
  await fails(() => subtle.verify(RS256, { ...key }, MESSAGE, MESSAGE), "TypeError");
});

test("a key is exported only if it is extractable, and in a format of its type", async () => {
  const hidden = await subtle.importKey("jwk", P256.jwk, ES256, false, ["sign"]);
  const privateKey = await importPrivate(P256, ES256);
  const publicKey = await importPublic(P256, ES256);

  await fails(() => subtle.exportKey("jwk", hidden), "InvalidAccessError");
  await fails(() => subtle.exportKey("pkcs8", hidden), "InvalidAccessError");
  await fails(() => subtle.exportKey("raw", privateKey), "InvalidAccessError");
  await fails(() => subtle.exportKey("spki", privateKey), "InvalidAccessError");
  await fails(() => subtle.exportKey("pkcs8", publicKey), "InvalidAccessError");
});

test("malformed DER, and a key of another algorithm or curve, are rejected", async () => {
  await fails(() => importPublic({ spki: RSA.spki.slice(0, 40) }, RS256), "DataError");
  await fails(() => importPublic({ spki: P256.pkcs8 }, ES256), "DataError");
  await fails(() => importPublic(P256, RS256), "DataError");
  await fails(() => importPublic(RSA, ES256), "DataError");
  await fails(() => importPrivate(P384, ES256), "DataError");
  await fails(() => subtle.importKey("raw", new Uint8Array(65).fill(4), ES256, true, ["verify"]), "DataError");
  await fails(() => subtle.importKey("raw", MESSAGE, RS256, true, ["verify"]), "NotSupportedError");
  await fails(() => importPublic(P256, ecdsa("P-192", "SHA-256")), "NotSupportedError");
});

test("a JWK that is incomplete, or does not allow the import, is rejected", async () => {
  const changes = [
    { kty: "RSA" },
    { alg: "ES384" },
    { use: "enc" },
    { key_ops: ["sign"] },
    { key_ops: ["verify", "verify"] },
    { ext: false },
    { y: undefined },
  ];
  for (const change of changes) {
    const result = await outcome(async () => (await importJwk({ ...publicJwk(P256.jwk), ...change }, ES256)).type);
    equal([change, result], [change, "DataError"]);
  }
  await fails(() => importJwk({ ...publicJwk(RSA.jwk), alg: "RS512" }, RS256), "DataError");
  await fails(() => subtle.importKey("jwk", undefined as never, RS256, true, ["verify"]), "TypeError");

  const otherCurve = await outcome(async () => (await importJwk({ ...P256.jwk, crv: "P-384" }, ES256)).type);
  equal(otherCurve, differs({ reason: "the standard checks crv", coracle: "DataError", workerd: "private" }));
  const offCurve = await outcome(() => importJwk({ ...publicJwk(P256.jwk), y: P256.jwk.x }, ES256));
  equal(offCurve, differs({ reason: "the error is the standard's", coracle: "DataError", workerd: "OperationError" }));
});

test("SHA-1 verifies, but does not sign", async () => {
  const algorithm = pkcs1("SHA-1");
  const signature = decode(RSA.signatures.RS1);
  equal(await subtle.verify(algorithm, await importPublic(RSA, algorithm), signature, MESSAGE), true);

  const made = await outcome(async () => subtle.sign(algorithm, await importPrivate(RSA, algorithm), MESSAGE));
  equal(made, differs({ reason: "SHA-1 has collisions", coracle: "NotSupportedError", workerd: signature.buffer }));
});

test("other parameters of RSA are reported as unsupported", async () => {
  const generation = { ...RS256, modulusLength: 1024, publicExponent: Uint8Array.of(1, 0, 1) };
  const actions = [
    () => importPublic(vectors.RSA_1024, RS256),
    () => subtle.generateKey(generation, false, ["sign"]),
    async () => subtle.sign(pss("SHA-256", 0), await importPrivate(RSA, pss("SHA-256", 0)), MESSAGE),
  ];
  const reason = "the host has no short keys, key generation or other lengths of the salt";
  for (const action of actions) {
    const result = await outcome(() => action().then(() => "done"));
    equal(result, differs({ reason, coracle: "NotSupportedError", workerd: "done" }));
  }
});
