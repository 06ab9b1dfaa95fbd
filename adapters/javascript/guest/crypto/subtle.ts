// `crypto.subtle`. Only `digest` is the engine's.

import { cbc, ctr, gcm } from "@noble/ciphers/aes.js";
import { bytesToNumberBE, equalBytes, numberToBytesBE } from "@noble/ciphers/utils.js";
import { type Bytes, concat, toBytes } from "../web/bytes.ts";
import {
  AES_ALGORITHMS,
  DERIVATION_ALGORITHMS,
  hashName,
  KEY_PAIR_ALGORITHMS,
  normalize,
  type Parameters,
  SECRET_KEY_ALGORITHMS,
  toUnsigned,
  unsupported,
} from "./algorithms.ts";
import { derive } from "./derivation.ts";
import { hmac } from "./hmac.ts";
import * as keyPairs from "./key-pairs.ts";
import { extractMaterial, type KeyOptions, materialFor } from "./keys.ts";
import { decodeSecret, exportSecret, importSecret, keySize } from "./secret-keys.ts";
import * as signatures from "./signatures.ts";

type Algorithm = AlgorithmIdentifier;

const AES_BLOCK_BYTES = 16;

const methods = {
  async importKey(format: KeyFormat, data: unknown, algorithm: Algorithm, ...options: KeyOptions) {
    const parameters = normalize(algorithm);
    if (KEY_PAIR_ALGORITHMS.includes(parameters.name)) return keyPairs.importKey(format, data, parameters, ...options);
    if (!SECRET_KEY_ALGORITHMS.includes(parameters.name)) throw unsupported("importKey", parameters.name);
    return importSecret(decodeSecret(format, data, parameters, ...options), parameters, ...options);
  },

  async exportKey(format: KeyFormat, key: CryptoKey) {
    const material = extractMaterial(key);
    return "tag" in material ? keyPairs.exportKey(format, key, material) : exportSecret(format, key, material);
  },

  async generateKey(algorithm: Algorithm, ...options: KeyOptions) {
    const parameters = normalize(algorithm);
    if (KEY_PAIR_ALGORITHMS.includes(parameters.name)) return keyPairs.generateKeyPair(parameters, ...options);

    const bytes = crypto.getRandomValues(new Uint8Array(keySize("generateKey", parameters)));
    return importSecret(bytes, parameters, ...options);
  },

  async sign(algorithm: Algorithm, key: CryptoKey, data: BufferSource) {
    const parameters = normalize(algorithm);
    if (KEY_PAIR_ALGORITHMS.includes(parameters.name)) return signatures.sign(parameters, key, toBytes(data)).buffer;
    return (await authenticate("sign", parameters, key, data)).buffer;
  },

  async verify(algorithm: Algorithm, key: CryptoKey, signature: BufferSource, data: BufferSource) {
    const parameters = normalize(algorithm);
    const claimed = toBytes(signature).slice();
    if (KEY_PAIR_ALGORITHMS.includes(parameters.name))
      return signatures.verify(parameters, key, claimed, toBytes(data));
    return equalBytes(claimed, await authenticate("verify", parameters, key, data));
  },

  async deriveBits(algorithm: Algorithm, key: CryptoKey, bits: number | null) {
    return (await deriveFrom(algorithm, key, "deriveBits", bits)).buffer;
  },

  async deriveKey(algorithm: Algorithm, key: CryptoKey, derivedAlgorithm: Algorithm, ...options: KeyOptions) {
    const parameters = normalize(derivedAlgorithm);
    const bytes = await deriveFrom(algorithm, key, "deriveKey", keySize("deriveKey", parameters) * 8);
    return importSecret(bytes, parameters, ...options);
  },

  async encrypt(algorithm: Algorithm, key: CryptoKey, data: BufferSource) {
    return crypt("encrypt", normalize(algorithm), key, data);
  },

  async decrypt(algorithm: Algorithm, key: CryptoKey, data: BufferSource) {
    return crypt("decrypt", normalize(algorithm), key, data);
  },

  /** An extension of Workers. */
  timingSafeEqual(first: BufferSource, second: BufferSource): boolean {
    if (first.byteLength !== second.byteLength) throw new TypeError("the buffers differ in length");
    return equalBytes(toBytes(first), toBytes(second));
  },
};

export function installSubtleCrypto(): void {
  Object.assign(Object.getPrototypeOf(crypto.subtle), methods);
}

async function authenticate(usage: KeyUsage, parameters: Parameters, key: CryptoKey, data: BufferSource) {
  if (parameters.name !== "HMAC") throw unsupported(usage, parameters.name);
  const secret = materialFor<Bytes>(key, parameters, usage);
  const message = toBytes(data).slice();
  return (await hmac(hashName(key.algorithm), secret))(message);
}

function deriveFrom(algorithm: Algorithm, key: CryptoKey, usage: KeyUsage, bits: number | null): Promise<Bytes> {
  const parameters = normalize(algorithm);
  if (!DERIVATION_ALGORITHMS.includes(parameters.name)) throw unsupported(usage, parameters.name);
  return derive(parameters, materialFor<Bytes>(key, parameters, usage), bits);
}

function crypt(operation: "encrypt" | "decrypt", parameters: Parameters, key: CryptoKey, data: BufferSource) {
  const { name, iv, counter, additionalData, tagLength = 128 } = parameters;
  if (!AES_ALGORITHMS.includes(name)) throw unsupported(operation, name);
  if (tagLength !== 128) throw unsupported(operation, `a tag of ${tagLength} bits`);

  const secret = materialFor<Bytes>(key, parameters, operation);
  const nonce = toBytes(name === "AES-CTR" ? counter : iv);
  const input = toBytes(data);
  const counterBits = name === "AES-CTR" ? toUnsigned(parameters.length, "length") : undefined;
  try {
    if (counterBits !== undefined) return applyCtr(secret, nonce, counterBits, input).buffer;
    const cipher =
      name === "AES-GCM" ? gcm(secret, nonce, additionalData && toBytes(additionalData)) : cbc(secret, nonce);
    return cipher[operation](input).slice().buffer;
  } catch (error) {
    throw new DOMException(`failed to ${operation}: ${(error as Error).message}`, "OperationError");
  }
}

/** Only the last `counterBits` of the block count up and wrap around, whereas `ctr` carries into the bits before them. */
function applyCtr(secret: Bytes, block: Bytes, counterBits: number, input: Bytes): Bytes {
  if (counterBits < 1 || counterBits > AES_BLOCK_BYTES * 8) throw new Error("the counter's length must be 1 to 128");
  if (input.length > 2 ** counterBits * AES_BLOCK_BYTES) throw new Error("the counter would repeat: raise its length");

  const period = 1n << BigInt(counterBits);
  const start = bytesToNumberBE(block);
  const bytesBeforeWrap = Number(period - (start % period)) * AES_BLOCK_BYTES;
  const wrappedBlock = numberToBytesBE(start - (start % period), AES_BLOCK_BYTES);
  return concat([
    ctr(secret, block).encrypt(input.subarray(0, bytesBeforeWrap)),
    ctr(secret, wrappedBlock).encrypt(input.subarray(bytesBeforeWrap)),
  ]);
}
