// Keys and signatures of `node:crypto`. OpenSSL has made the keys and signatures in `key-pairs.json`.

import { Buffer } from "node:buffer";
import crypto, { constants, createPrivateKey, createPublicKey, createSecretKey, sign, verify } from "node:crypto";
import { promisify } from "node:util";
import { differs, equal, fails, outcome, test, utf8 } from "./harness.ts";
import vectors from "./key-pairs.json";

const { RSA, Ed25519, "P-256": P256, "P-384": P384, "P-521": P521 } = vectors;
const MESSAGE = utf8("signed");
const PSS = { padding: constants.RSA_PKCS1_PSS_PADDING, saltLength: constants.RSA_PSS_SALTLEN_DIGEST };
const P1363 = { dsaEncoding: "ieee-p1363" } as const;

const SCHEMES = [
  { name: "RS256", hash: "RSA-SHA256", options: {}, pair: RSA, signature: RSA.signatures.RS256 },
  { name: "ECDSA in DER", hash: "sha256", options: {}, pair: P256, signature: P256.signatures.der },
  { name: "ES384", hash: "sha384", options: P1363, pair: P384, signature: P384.signatures.ES384 },
  { name: "ES512", hash: "sha512", options: P1363, pair: P521, signature: P521.signatures.ES512 },
  { name: "EdDSA", hash: null, options: {}, pair: Ed25519, signature: Ed25519.signatures.EdDSA },
];

const decode = (base64: string) => Buffer.from(base64, "base64");
const spkiOf = (key: crypto.KeyObject) => key.export({ type: "spki", format: "der" }).toString("base64");

function pem(label: string, base64: string): string {
  return `-----BEGIN ${label}-----\n${base64.match(/.{1,64}/g)?.join("\n")}\n-----END ${label}-----\n`;
}

for (const { name, hash, options, pair, signature } of SCHEMES) {
  test(`${name} signs, and verifies a signature of only its message`, async () => {
    const key = { key: pem("PUBLIC KEY", pair.spki), ...options };
    const own = await promisify(sign)(hash, MESSAGE, { key: pem("PRIVATE KEY", pair.pkcs8), ...options });

    equal(verify(hash, MESSAGE, key, decode(signature)), true);
    equal(verify(hash, MESSAGE, key, own), true);
    equal(verify(hash, utf8("forged"), key, own), false);
  });
}

test("createSign and createVerify take the message in parts", () => {
  const key = createPrivateKey(pem("PRIVATE KEY", P521.pkcs8));
  const signer = crypto.createSign("RSA-SHA512").update("7369", "hex");
  signer.write("gned");
  signer.end();
  const signature = signer.sign(key, "base64");
  const check = (text: string) =>
    crypto.createVerify("SHA512").update(text).verify(createPublicKey(key), signature, "base64");

  equal([check("signed"), check("sign")], [true, false]);
});

test("RSA-PSS is selected by the padding", async () => {
  const key = pem("PRIVATE KEY", RSA.pkcs8);
  const check = (signature: Buffer, options: object) =>
    crypto
      .createVerify("sha384")
      .update(MESSAGE)
      .verify({ key, ...options }, signature);
  const own = crypto
    .createSign("sha384")
    .update(MESSAGE)
    .sign({ key, ...PSS });

  equal([check(decode(RSA.signatures.PS384), PSS), check(own, PSS), check(own, {})], [true, true, false]);
  const reason = "the host's salt is as long as the digest";
  equal(
    await outcome(() => check(own, { ...PSS, saltLength: 20 })),
    differs({ reason, coracle: "Error", workerd: false }),
  );
});

test("an ECDSA signature is invalid unless its DER is canonical", async () => {
  const der = decode(P256.signatures.der);
  const padded = Buffer.from([0x30, der.length - 1, 0x02, 32, 0, ...der.subarray(4)]);

  for (const signature of [padded, Buffer.concat([der, Buffer.alloc(1)]), der.subarray(0, -1), Buffer.alloc(0)]) {
    equal(verify("sha256", MESSAGE, pem("PUBLIC KEY", P256.spki), signature), false);
  }
});

test("a public key is read from each format", () => {
  const sec1 = pem("EC PARAMETERS", "BggqhkjOPQMBBw==") + pem("EC PRIVATE KEY", P256.sec1);
  const certificate = `subject=CN = test\n${pem("CERTIFICATE", P256.certificate)}`.replaceAll("\n", "\r\n");

  equal(spkiOf(createPublicKey(pem("RSA PUBLIC KEY", RSA.pkcs1Public))), RSA.spki);
  equal(spkiOf(createPublicKey(pem("RSA PRIVATE KEY", RSA.pkcs1Private))), RSA.spki);
  equal(spkiOf(createPublicKey({ key: decode(RSA.pkcs1Public), format: "der", type: "pkcs1" })), RSA.spki);
  equal(spkiOf(createPublicKey(Buffer.from(certificate))), P256.spki);
  equal(spkiOf(createPublicKey(sec1)), P256.spki);
  equal(spkiOf(createPublicKey({ key: Ed25519.jwk, format: "jwk" })), Ed25519.spki);
});

test("a key describes and exports itself", () => {
  const rsa = createPublicKey(pem("PUBLIC KEY", RSA.spki));
  const ec = createPrivateKey({ key: P384.jwk, format: "jwk" });

  equal([rsa.type, rsa.asymmetricKeyType, rsa.asymmetricKeyDetails?.modulusLength], ["public", "rsa", 2048]);
  equal([ec.type, ec.asymmetricKeyType, ec.asymmetricKeyDetails?.namedCurve], ["private", "ec", "secp384r1"]);
  equal(ec.export({ type: "pkcs8", format: "pem" }), pem("PRIVATE KEY", P384.pkcs8));
  equal(createPublicKey(ec).export({ format: "jwk" }), { ...P384.jwk, d: undefined });
});

test("a key cannot stand for one of another type", async () => {
  const publicKey = createPublicKey(pem("PUBLIC KEY", RSA.spki));
  const secret = createSecretKey(utf8("secret"));

  await fails(() => crypto.createHmac("sha256", publicKey), "ERR_CRYPTO_INVALID_KEY_OBJECT_TYPE");
  await fails(() => sign("sha256", MESSAGE, publicKey), "ERR_CRYPTO_INVALID_KEY_OBJECT_TYPE");
  await fails(() => verify("sha256", MESSAGE, secret, MESSAGE), /^Invalid key/);
  await fails(() => createPrivateKey(pem("PUBLIC KEY", RSA.spki)), "Error");
  await fails(() => createPublicKey("secret"), "Error");
});

test("a private key is never exported in the clear with a passphrase", async () => {
  const key = createPrivateKey(pem("PRIVATE KEY", P256.pkcs8));
  const options = { type: "pkcs8", format: "pem", cipher: "aes-128-cbc", passphrase: "secret" } as const;
  const result = await outcome(() => key.export(options).includes("ENCRYPTED"));

  equal(result, differs({ reason: "keys cannot be encrypted", coracle: "Error", workerd: true }));
});

test("an asymmetric key is not a secret key, even if it cannot be imported", async () => {
  const rsa = pem("PUBLIC KEY", RSA.spki);
  const keys = [
    rsa,
    rsa.replaceAll("\n", "\\n"),
    rsa.replaceAll("\n", " "),
    Buffer.from(rsa, "utf16le"),
    btoa(rsa),
    pem("PUBLIC KEY", vectors.RSA_1024.spki),
    pem("PUBLIC KEY", vectors.secp256k1.spki),
    pem("ENCRYPTED PRIVATE KEY", P256.encrypted),
    ...[vectors.secp256k1.spki, RSA.pkcs1Public, P256.certificate].flatMap((base64) => [base64, decode(base64)]),
    JSON.stringify({ keys: [{ ...P256.jwk, d: undefined }] }, null, 2),
    `ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI${Ed25519.jwk.x}`,
  ];
  const reason = "JWT libraries use a key that they cannot import as an HMAC secret";

  for (const [index, key] of keys.entries()) {
    const result = await outcome(() => createSecretKey(Buffer.from(key)).type);
    equal([index, result], [index, differs({ reason, coracle: "TypeError", workerd: "secret" })]);
  }
});

test("text and random bytes are secret keys", () => {
  const random = crypto.randomBytes(32);

  for (const secret of ["0", "BEGIN PUBLIC KEY", '{"kty":"oct"}', random, random.toString("base64")]) {
    equal(createSecretKey(Buffer.from(secret)).export().equals(Buffer.from(secret)), true);
  }
});
