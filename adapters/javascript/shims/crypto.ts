// The hashes, HMACs, key derivation and random values of `node:crypto`. Web Crypto has the rest.

import { type Data, toBytes } from "coracle:crypto-data";
import { pbkdf2, pbkdf2Sync, scrypt, scryptSync } from "coracle:crypto-kdf";
import { Buffer } from "node:buffer";
import { hmac } from "@noble/hashes/hmac";
import { md5, sha1 } from "@noble/hashes/legacy";
import { sha224, sha256, sha384, sha512 } from "@noble/hashes/sha2";
import type { CHash } from "@noble/hashes/utils";

export { pbkdf2, pbkdf2Sync, scrypt, scryptSync };

const ALGORITHMS: Record<string, CHash> = { md5, sha1, sha224, sha256, sha384, sha512 };
const MAX_RANDOM_BYTES = 65536;
const RANDOM_INT_RANGE = 2 ** 48;

export const webcrypto = globalThis.crypto;
export const subtle = webcrypto.subtle;

/** A secret key. JWT libraries wrap their HMAC secrets in one. */
export class KeyObject {
  readonly type = "secret";
  readonly symmetricKeySize: number;
  readonly #bytes: Buffer;

  constructor(bytes: Uint8Array) {
    this.#bytes = Buffer.from(bytes);
    this.symmetricKeySize = bytes.length;
  }

  export(): Buffer {
    return Buffer.from(this.#bytes);
  }
}

class Hash {
  readonly #state: { update(bytes: Uint8Array): unknown; digest(): Uint8Array };

  constructor(state: { update(bytes: Uint8Array): unknown; digest(): Uint8Array }) {
    this.#state = state;
  }

  update(data: Data, encoding?: BufferEncoding): this {
    this.#state.update(toBytes(data, encoding));
    return this;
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
  return new Hash(hmac.create(findAlgorithm(algorithm), key instanceof KeyObject ? key.export() : toBytes(key)));
}

export function createSecretKey(key: Data, encoding?: BufferEncoding): KeyObject {
  return new KeyObject(toBytes(key, encoding));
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

function rejectAsymmetricKey(): never {
  throw new Error("node:crypto has no asymmetric keys in this engine: use crypto.subtle");
}

function findAlgorithm(name: string): CHash {
  const algorithm = ALGORITHMS[name.toLowerCase().replace(/^rsa-|-/g, "")];
  if (!algorithm) throw new Error(`Digest method not supported: ${name}`);
  return algorithm;
}

export default {
  createHash,
  createHmac,
  // `jsonwebtoken` accepts a secret key only if these exist, and falls back to one when they throw.
  createPrivateKey: rejectAsymmetricKey,
  createPublicKey: rejectAsymmetricKey,
  createSecretKey,
  getHashes,
  getRandomValues,
  hash,
  KeyObject,
  pbkdf2,
  pbkdf2Sync,
  randomBytes,
  randomFillSync,
  randomInt,
  randomUUID,
  scrypt,
  scryptSync,
  subtle,
  timingSafeEqual,
  webcrypto,
};
