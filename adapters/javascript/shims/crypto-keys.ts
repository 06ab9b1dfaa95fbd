// The key objects of `node:crypto`.

import type { Key } from "coracle:crypto/operations@0.1.0";
import { type Data, toBytes, withCode } from "coracle:crypto-data";
import { structureOf, toHostFormat } from "coracle:crypto-der";
import { keyOperations } from "coracle:crypto-host";
import { Buffer } from "node:buffer";

export interface KeyOptions {
  key: Data | KeyObject | JsonWebKey;
  format?: "pem" | "der" | "jwk";
  encoding?: BufferEncoding;
}

export type KeyInput = Data | KeyObject | KeyOptions;

const CURVE_NAMES = { p256: "prime256v1", p384: "secp384r1", p521: "secp521r1" };
/** In the order in which Node.js searches a file with several blocks. */
const PUBLIC_LABELS = ["PUBLIC KEY", "RSA PUBLIC KEY", "(?:X509 |TRUSTED )?CERTIFICATE"];
const PRIVATE_LABEL = "(?:RSA |EC )?PRIVATE KEY";
/** PEM, a JWK or an OpenSSH key, in text without whitespace. */
const KEY_TEXT = /----BEGIN|kty\W*:\W*(?:RSA|EC|OKP)\b|(?:ssh-rsa|ssh-ed25519|ecdsa-sha2-nistp\d+)AAAA/;
const PUBLIC_STRUCTURES: unknown[] = ["spki", "pkcs1Public", "certificate"];

const materials = new WeakMap<KeyObject, Buffer | Key>();

export class KeyObject {
  readonly type: "secret" | "public" | "private";
  readonly symmetricKeySize?: number;
  readonly asymmetricKeyType?: "rsa" | "ec" | "ed25519";
  readonly asymmetricKeyDetails?: object;

  constructor(material: Buffer | Key) {
    materials.set(this, material);
    if (!("tag" in material)) {
      this.type = "secret";
      this.symmetricKeySize = material.length;
      return;
    }

    this.type = material.val.secret ? "private" : "public";
    if (material.tag === "rsa") {
      const { n, e } = material.val;
      const modulusLength = (n.length - 1) * 8 + (32 - Math.clz32(n[0] ?? 0));
      this.asymmetricKeyType = "rsa";
      this.asymmetricKeyDetails = { modulusLength, publicExponent: BigInt(`0x${Buffer.from(e).toString("hex")}`) };
    } else {
      const { curve } = material.val;
      this.asymmetricKeyType = curve === "ed25519" ? curve : "ec";
      this.asymmetricKeyDetails = curve === "ed25519" ? {} : { namedCurve: CURVE_NAMES[curve] };
    }
  }

  get [Symbol.toStringTag]() {
    return "KeyObject";
  }

  export(options: { format?: string; type?: string; cipher?: string; passphrase?: Data } = {}) {
    const { format, type, cipher, passphrase } = options;
    const material = materials.get(this) as Buffer | Key;
    if (cipher !== undefined || passphrase !== undefined)
      throw new Error("failed to export the key: it cannot be encrypted");
    if (!("tag" in material)) {
      return format === "jwk" ? { kty: "oct", k: material.toString("base64url") } : Buffer.from(material);
    }
    if (format === "jwk") return keyOperations().encodeJwk(material);

    const supported = this.type === "private" ? "pkcs8" : "spki";
    if (type !== supported || (format !== "pem" && format !== "der")) {
      throw new TypeError(`failed to export the ${this.type} key: use the format jwk, or ${supported} as pem or der`);
    }
    const der = Buffer.from(keyOperations().encode(supported, material));
    if (format === "der") return der;

    const label = `${this.type.toUpperCase()} KEY`;
    return `-----BEGIN ${label}-----\n${der.toString("base64").replace(/.{1,64}/g, "$&\n")}-----END ${label}-----\n`;
  }
}

/**
 * Unlike Node.js, this rejects asymmetric keys. JWT libraries call it with any key that `createPublicKey` has rejected,
 * and would then accept an HMAC that anyone with the public key can compute.
 */
export function createSecretKey(key: Data, encoding?: BufferEncoding): KeyObject {
  const bytes = Buffer.from(toBytes(key, encoding));
  if (isAsymmetric(bytes) || isAsymmetric(Buffer.from(bytes.toString("latin1"), "base64"))) {
    const message = "an asymmetric key or a certificate cannot be a secret key: use random bytes";
    throw withCode(new TypeError(message), "ERR_INVALID_ARG_VALUE");
  }
  return new KeyObject(bytes);
}

export function createPublicKey(input: KeyInput): KeyObject {
  const key = readKey(input, "public");
  return new KeyObject({ ...key, val: { ...key.val, secret: undefined } } as Key);
}

export function createPrivateKey(input: KeyInput): KeyObject {
  return new KeyObject(readKey(input, "private"));
}

export function readSecret(key: Data | KeyObject): Uint8Array {
  if (!(key instanceof KeyObject)) return toBytes(key);
  if (key.type !== "secret") throw wrongType(key.type, "secret");
  return materials.get(key) as Buffer;
}

/** A private key can stand for its public key. */
export function readKey(input: KeyInput, type: "public" | "private"): Key {
  const { key, format = "pem", encoding } = typeof input === "object" && "key" in input ? input : { key: input };

  let material: Buffer | Key;
  if (key instanceof KeyObject) {
    material = materials.get(key) as Buffer | Key;
  } else if (format === "jwk") {
    material = keyOperations().decodeJwk(key as JsonWebKey);
  } else {
    const bytes = Buffer.from(toBytes(key as Data, encoding));
    const der = format === "der" ? bytes : decodePem(bytes.toString("latin1"), type);
    const converted = der && toHostFormat(der);
    if (!converted) throw new Error(`failed to import the key: expected an unencrypted ${type} key as ${format}`);
    material = keyOperations().decode(...converted);
  }

  if (!("tag" in material)) throw wrongType("secret", type);
  if (type === "private" && !material.val.secret) throw wrongType("public", type);
  return material;
}

function decodePem(text: string, type: "public" | "private"): Buffer | undefined {
  for (const label of type === "public" ? [...PUBLIC_LABELS, PRIVATE_LABEL] : [PRIVATE_LABEL]) {
    const base64 = new RegExp(`-----BEGIN ${label}-----([\\sA-Za-z0-9+/=]+)-----END `).exec(text)?.[1];
    if (base64) return Buffer.from(base64, "base64");
  }
  return undefined;
}

/** Checks only the form, so that it also recognises a key of an unsupported algorithm or size. */
function isAsymmetric(bytes: Buffer): boolean {
  // UTF-16 has a zero byte in each character.
  const text = bytes.toString("latin1").replace(/[\s\0]/g, "");
  return KEY_TEXT.test(text) || PUBLIC_STRUCTURES.includes(structureOf(bytes));
}

function wrongType(actual: string, expected: string): Error {
  const message = `Invalid key object type ${actual}, expected ${expected}.`;
  return withCode(new TypeError(message), "ERR_CRYPTO_INVALID_KEY_OBJECT_TYPE");
}
