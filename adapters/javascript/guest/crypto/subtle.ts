// Adds secret-key operations to the engine's `crypto.subtle`, which keeps digests, RSA and ECDSA.

import { cbc, ctr, gcm } from "@noble/ciphers/aes.js";
import { equalBytes } from "@noble/ciphers/utils.js";
import { type Bytes, toBytes } from "../web/bytes.ts";
import { derive } from "./derivation.ts";
import { hmac } from "./hmac.ts";
import * as keys from "./keys.ts";

type Algorithm = AlgorithmIdentifier;
type KeyOptions = [extractable: boolean, usages: KeyUsage[]];

const engine = {
  importKey: crypto.subtle.importKey.bind(crypto.subtle) as (...args: unknown[]) => Promise<CryptoKey>,
  sign: crypto.subtle.sign.bind(crypto.subtle),
  verify: crypto.subtle.verify.bind(crypto.subtle),
};

export const secretKeyMethods = {
  async importKey(format: KeyFormat, data: unknown, algorithm: Algorithm, ...options: KeyOptions) {
    const parameters = keys.normalize(algorithm);
    if (keys.isSecretAlgorithm(parameters.name)) {
      return keys.importSecret(keys.decodeSecret(format, data), parameters, ...options);
    }
    if (!["ECDSA", "RSASSA-PKCS1-V1_5"].includes(parameters.name)) throw keys.unsupported("importKey", parameters.name);
    return engine.importKey(format, data, algorithm, ...options);
  },

  async sign(algorithm: Algorithm, key: CryptoKey, data: BufferSource) {
    if (keys.normalize(algorithm).name !== "HMAC") return engine.sign(algorithm, key, data);
    return (await authenticate(key, "sign", data)).buffer;
  },

  async verify(algorithm: Algorithm, key: CryptoKey, signature: BufferSource, data: BufferSource) {
    if (keys.normalize(algorithm).name !== "HMAC") return engine.verify(algorithm, key, signature, data);
    return equalBytes(toBytes(signature).slice(), await authenticate(key, "verify", data));
  },

  async exportKey(format: KeyFormat, key: CryptoKey) {
    return keys.exportSecret(format, key);
  },

  async generateKey(algorithm: Algorithm, ...options: KeyOptions) {
    const parameters = keys.normalize(algorithm);
    const bytes = crypto.getRandomValues(new Uint8Array(keys.keySize("generateKey", parameters)));
    return keys.importSecret(bytes, parameters, ...options);
  },

  async deriveBits(algorithm: Algorithm, key: CryptoKey, bits: number | null) {
    return (await deriveFrom(algorithm, key, "deriveBits", bits)).buffer;
  },

  async deriveKey(algorithm: Algorithm, key: CryptoKey, derivedAlgorithm: Algorithm, ...options: KeyOptions) {
    const parameters = keys.normalize(derivedAlgorithm);
    const bytes = await deriveFrom(algorithm, key, "deriveKey", keys.keySize("deriveKey", parameters) * 8);
    return keys.importSecret(bytes, parameters, ...options);
  },

  async encrypt(algorithm: Algorithm, key: CryptoKey, data: BufferSource) {
    return crypt("encrypt", keys.normalize(algorithm), key, data);
  },

  async decrypt(algorithm: Algorithm, key: CryptoKey, data: BufferSource) {
    return crypt("decrypt", keys.normalize(algorithm), key, data);
  },

  /** An extension of Workers. */
  timingSafeEqual(first: BufferSource, second: BufferSource): boolean {
    if (first.byteLength !== second.byteLength) throw new TypeError("the buffers differ in length");
    return equalBytes(toBytes(first), toBytes(second));
  },
};

export function installSubtleCrypto(): void {
  Object.assign(Object.getPrototypeOf(crypto.subtle), secretKeyMethods);
}

async function authenticate(key: CryptoKey, usage: KeyUsage, data: BufferSource): Promise<Bytes> {
  const secret = keys.secretFor(key, "HMAC", usage);
  const message = toBytes(data).slice();
  return (await hmac(keys.hashName(key.algorithm), secret))(message);
}

function deriveFrom(algorithm: Algorithm, key: CryptoKey, usage: KeyUsage, bits: number | null): Promise<Bytes> {
  const parameters = keys.normalize(algorithm);
  if (!keys.DERIVATION_ALGORITHMS.includes(parameters.name)) throw keys.unsupported(usage, parameters.name);
  return derive(parameters, keys.secretFor(key, parameters.name, usage), bits);
}

function crypt(operation: "encrypt" | "decrypt", parameters: keys.Parameters, key: CryptoKey, data: BufferSource) {
  const { name, iv, counter, additionalData, tagLength = 128 } = parameters;
  if (!keys.AES_ALGORITHMS.includes(name)) throw keys.unsupported(operation, name);
  if (tagLength !== 128) throw keys.unsupported(operation, `a tag of ${tagLength} bits`);

  const secret = keys.secretFor(key, name, operation);
  const nonce = toBytes(name === "AES-CTR" ? counter : iv);
  const input = toBytes(data);
  try {
    const cipher =
      name === "AES-GCM"
        ? gcm(secret, nonce, additionalData && toBytes(additionalData))
        : (name === "AES-CBC" ? cbc : ctr)(secret, nonce);
    return cipher[operation](input).slice().buffer;
  } catch (error) {
    throw new DOMException(`failed to ${operation}: ${(error as Error).message}`, "OperationError");
  }
}
