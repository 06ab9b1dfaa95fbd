// PBKDF2, scrypt and HKDF of `node:crypto`.

import { type Callback, type Data, HOST_DIGESTS, hostDigest, runJob, toBytes, withCode } from "coracle:crypto-data";
import { passwordHashes } from "coracle:crypto-host";
import { type KeyObject, readSecret } from "coracle:crypto-keys";
import { Buffer } from "node:buffer";
import type { ScryptOptions } from "node:crypto";
import { hkdf as deriveHkdf } from "@noble/hashes/hkdf.js";
import { sha1 } from "@noble/hashes/legacy.js";
import { sha256, sha384, sha512 } from "@noble/hashes/sha2.js";

type Done = Callback<Buffer>;
type HkdfArguments = [digest: string, key: Data | KeyObject, salt: Data, info: Data, length: number];
/** Derives a key from arguments that have been validated. */
type Job = () => Buffer;

const MAX_HKDF_BLOCKS = 255;
const MAX_INT32 = 2 ** 31 - 1;
const SCRYPT_DEFAULTS = { N: 16384, r: 8, p: 1, maxmem: 32 * 1024 * 1024 };
const SCRYPT_BLOCK_BYTES = 128;

export function pbkdf2Sync(password: Data, salt: Data, iterations: number, length: number, digest: string): Buffer {
  return pbkdf2Job(password, salt, iterations, length, digest)();
}

export function pbkdf2(password: Data, salt: Data, iterations: number, length: number, digest: string, done: Done) {
  runJob(pbkdf2Job(password, salt, iterations, length, digest), done);
}

export function scryptSync(password: Data, salt: Data, length: number, options?: ScryptOptions): Buffer {
  return scryptJob(password, salt, length, options)();
}

export function scrypt(password: Data, salt: Data, length: number, options: ScryptOptions | Done, done?: Done) {
  if (typeof options === "function") runJob(scryptJob(password, salt, length), options);
  else runJob(scryptJob(password, salt, length, options), done);
}

export function hkdfSync(...[digest, key, salt, info, length]: HkdfArguments): ArrayBufferLike {
  const hash = hostDigest(digest);
  checkInteger("length", length, 0, MAX_HKDF_BLOCKS * HOST_DIGESTS[hash]);
  const algorithm = { sha1, sha256, sha384, sha512 }[hash];
  return deriveHkdf(algorithm, readSecret(key), toBytes(salt), toBytes(info), length).buffer;
}

export function hkdf(...[digest, key, salt, info, length, done]: [...HkdfArguments, Callback<ArrayBufferLike>]) {
  // Invalid arguments throw, and nothing else can fail.
  const derived = hkdfSync(digest, key, salt, info, length);
  runJob(() => derived, done);
}

function pbkdf2Job(password: Data, salt: Data, iterations: number, length: number, digest: string): Job {
  checkInteger("iterations", iterations, 1);
  checkInteger("keylen", length, 0);
  const hash = hostDigest(digest);

  const inputs = [toBytes(password), toBytes(salt)] as const;
  return () => Buffer.from(passwordHashes().pbkdf2(hash, ...inputs, iterations, length));
}

function scryptJob(password: Data, salt: Data, length: number, options: ScryptOptions = {}): Job {
  checkInteger("keylen", length, 0);
  const n = scryptOption(options, "N", "cost");
  const r = scryptOption(options, "r", "blockSize");
  const p = scryptOption(options, "p", "parallelization");
  const maxmem = checkInteger("maxmem", options.maxmem ?? 0, 0, Number.MAX_SAFE_INTEGER) || SCRYPT_DEFAULTS.maxmem;

  const invalid = (cause: string) =>
    withCode(new RangeError(`Invalid scrypt params: ${cause}`), "ERR_CRYPTO_INVALID_SCRYPT_PARAMS");
  if (n < 2 || (n & (n - 1)) !== 0 || n >= 2 ** (16 * r)) throw invalid("N must be a power of 2 below 2^(16 r)");
  // This is how OpenSSL counts for Node.js.
  if (SCRYPT_BLOCK_BYTES * r * (n + 2 + p) > maxmem) throw invalid("memory limit exceeded; raise maxmem");

  const inputs = [toBytes(password), toBytes(salt)] as const;
  return () => Buffer.from(passwordHashes().scrypt(...inputs, n, r, p, length));
}

/** Zero selects the default. */
function scryptOption(options: ScryptOptions, name: "N" | "r" | "p", alias: keyof ScryptOptions): number {
  if (options[name] !== undefined && options[alias] !== undefined) {
    throw withCode(new TypeError(`${name} and ${alias} cannot both be set`), "ERR_INCOMPATIBLE_OPTION_PAIR");
  }
  return checkInteger(name, options[name] ?? options[alias] ?? 0, 0) || SCRYPT_DEFAULTS[name];
}

function checkInteger(name: string, value: number, min: number, max = MAX_INT32): number {
  if (typeof value !== "number") throw withCode(new TypeError(`${name} must be a number`), "ERR_INVALID_ARG_TYPE");
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw withCode(new RangeError(`${name} must be an integer from ${min} to ${max}`), "ERR_OUT_OF_RANGE");
}
