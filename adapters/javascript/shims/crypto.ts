// `node:crypto`, without ciphers, key agreement and key generation. This file has the hashes, HMACs and random values.

import { type Data, digestName, toBytes } from "coracle:crypto-data";
import { hkdf, hkdfSync, pbkdf2, pbkdf2Sync, scrypt, scryptSync } from "coracle:crypto-kdf";
import { createPrivateKey, createPublicKey, createSecretKey, KeyObject, readSecret } from "coracle:crypto-keys";
import { createSign, createVerify, sign, verify } from "coracle:crypto-signatures";
import { Buffer } from "node:buffer";
import { hmac } from "@noble/hashes/hmac.js";
import { md5, sha1 } from "@noble/hashes/legacy.js";
import { sha224, sha256, sha384, sha512 } from "@noble/hashes/sha2.js";
import type { CHash } from "@noble/hashes/utils.js";
import * as constants from "unenv/node/internal/crypto/constants";

export {
  constants,
  createPrivateKey,
  createPublicKey,
  createSecretKey,
  createSign,
  createVerify,
  hkdf,
  hkdfSync,
  KeyObject,
  pbkdf2,
  pbkdf2Sync,
  scrypt,
  scryptSync,
  sign,
  verify,
};

const ALGORITHMS: Record<string, CHash> = { md5, sha1, sha224, sha256, sha384, sha512 };
const MAX_RANDOM_BYTES = 65536;
const RANDOM_INT_RANGE = 2 ** 48;

export const webcrypto = globalThis.crypto;
export const subtle = webcrypto.subtle;

interface HashState {
  update(bytes: Uint8Array): unknown;
  digest(): Uint8Array;
  clone(): HashState;
}

class Hash {
  readonly #state: HashState;

  constructor(state: HashState) {
    this.#state = state;
  }

  update(data: Data, encoding?: BufferEncoding): this {
    this.#state.update(toBytes(data, encoding));
    return this;
  }

  copy(): Hash {
    return new Hash(this.#state.clone());
  }

  digest(encoding?: BufferEncoding | "buffer"): Buffer | string {
    const digest = Buffer.from(this.#state.digest());
    return encoding && encoding !== "buffer" ? digest.toString(encoding) : digest;
  }
}

export function createHash(algorithm: string): Hash {
  return new Hash(findAlgorithm(algorithm).create());
}

export function createHmac(algorithm: string, key: Data | KeyObject): Hash {
  return new Hash(hmac.create(findAlgorithm(algorithm), readSecret(key)));
}

export function hash(algorithm: string, data: Data, encoding: BufferEncoding | "buffer" = "hex"): Buffer | string {
  return createHash(algorithm).update(data).digest(encoding);
}

export function getHashes(): string[] {
  return Object.keys(ALGORITHMS);
}

export function getRandomValues<T extends ArrayBufferView<ArrayBuffer>>(array: T): T {
  return webcrypto.getRandomValues(array);
}

export function randomUUID(): string {
  return webcrypto.randomUUID();
}

export function randomFillSync<T extends ArrayBuffer | ArrayBufferView>(target: T, offset = 0, size?: number): T {
  const unit = (target as Partial<Uint8Array>).BYTES_PER_ELEMENT ?? 1;
  const bytes = toBytes(target).subarray(offset * unit, size === undefined ? undefined : (offset + size) * unit);
  for (let start = 0; start < bytes.length; start += MAX_RANDOM_BYTES) {
    bytes.set(getRandomValues(new Uint8Array(Math.min(MAX_RANDOM_BYTES, bytes.length - start))), start);
  }
  return target;
}

export function randomBytes(size: number, callback?: (error: null, bytes: Buffer) => void): Buffer {
  const bytes = randomFillSync(Buffer.alloc(size));
  if (callback) queueMicrotask(() => callback(null, bytes));
  return bytes;
}

export function randomInt(...parameters: (number | ((error: null, value: number) => void))[]): number {
  const bounds = parameters.filter((parameter) => typeof parameter === "number");
  const [min = 0, max = 0] = bounds.length > 1 ? bounds : [0, ...bounds];
  const range = max - min;
  if (!Number.isSafeInteger(range) || range <= 0 || range > RANDOM_INT_RANGE) throw new RangeError("invalid range");

  // Samples beyond the last multiple of the range would favour small values.
  let sample: number;
  do sample = randomBytes(6).readUIntBE(0, 6);
  while (sample >= RANDOM_INT_RANGE - (RANDOM_INT_RANGE % range));

  const value = min + (sample % range);
  const callback = parameters.find((parameter) => typeof parameter === "function");
  if (callback) queueMicrotask(() => callback(null, value));
  return value;
}

export function timingSafeEqual(first: Data, second: Data): boolean {
  const left = toBytes(first);
  const right = toBytes(second);
  if (left.length !== right.length) throw new RangeError("Input buffers must have the same byte length");
  return left.reduce((difference, byte, index) => difference | (byte ^ (right[index] as number)), 0) === 0;
}

function findAlgorithm(name: string): CHash {
  const algorithm = ALGORITHMS[digestName(name)];
  if (!algorithm) throw new Error(`Digest method not supported: ${name}`);
  return algorithm;
}

export default {
  constants,
  createHash,
  createHmac,
  createPrivateKey,
  createPublicKey,
  createSecretKey,
  createSign,
  createVerify,
  getHashes,
  getRandomValues,
  hash,
  hkdf,
  hkdfSync,
  KeyObject,
  pbkdf2,
  pbkdf2Sync,
  randomBytes,
  randomFillSync,
  randomInt,
  randomUUID,
  scrypt,
  scryptSync,
  sign,
  subtle,
  timingSafeEqual,
  verify,
  webcrypto,
};
