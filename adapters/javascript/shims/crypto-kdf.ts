// PBKDF2 and scrypt of `node:crypto`.

import { type Data, toBytes } from "coracle:crypto-data";
import { passwordHashes } from "coracle:password-hashes";
import { Buffer } from "node:buffer";
import type { ScryptOptions } from "node:crypto";

type Callback = (error: Error | null, key?: Buffer) => void;
/** Derives a key from arguments that have been validated. */
type Job = () => Uint8Array;

const DIGESTS = ["sha1", "sha256", "sha384", "sha512"] as const;
const MAX_INT32 = 2 ** 31 - 1;
const SCRYPT_DEFAULTS = { N: 16384, r: 8, p: 1, maxmem: 32 * 1024 * 1024 };
const SCRYPT_BLOCK_BYTES = 128;

export function pbkdf2Sync(password: Data, salt: Data, iterations: number, length: number, digest: string): Buffer {
  return Buffer.from(pbkdf2Job(password, salt, iterations, length, digest)());
}

export function pbkdf2(password: Data, salt: Data, iterations: number, length: number, digest: string, done: Callback) {
  run(pbkdf2Job(password, salt, iterations, length, digest), done);
}

export function scryptSync(password: Data, salt: Data, length: number, options?: ScryptOptions): Buffer {
  return Buffer.from(scryptJob(password, salt, length, options)());
}

export function scrypt(password: Data, salt: Data, length: number, options: ScryptOptions | Callback, done?: Callback) {
  if (typeof options === "function") run(scryptJob(password, salt, length), options);
  else run(scryptJob(password, salt, length, options), done);
}

function pbkdf2Job(password: Data, salt: Data, iterations: number, length: number, digest: string): Job {
  checkInteger("iterations", iterations, 1);
  checkInteger("keylen", length, 0);
  if (typeof digest !== "string") throw withCode(new TypeError("the digest must be a string"), "ERR_INVALID_ARG_TYPE");

  const hash = DIGESTS.find((name) => name === digest.toLowerCase().replace(/^rsa-|-/g, ""));
  if (!hash) throw withCode(new TypeError(`Invalid digest: ${digest}`), "ERR_CRYPTO_INVALID_DIGEST");

  const inputs = [toBytes(password), toBytes(salt)] as const;
  return () => passwordHashes().pbkdf2(hash, ...inputs, iterations, length);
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
  return () => passwordHashes().scrypt(...inputs, n, r, p, length);
}

/** Zero selects the default. */
function scryptOption(options: ScryptOptions, name: "N" | "r" | "p", alias: keyof ScryptOptions): number {
  if (options[name] !== undefined && options[alias] !== undefined) {
    throw withCode(new TypeError(`${name} and ${alias} cannot both be set`), "ERR_INCOMPATIBLE_OPTION_PAIR");
  }
  return checkInteger(name, options[name] ?? options[alias] ?? 0, 0) || SCRYPT_DEFAULTS[name];
}

/** The job runs at once, because the app may then overwrite the password. */
function run(job: Job, callback: Callback | undefined): void {
  if (typeof callback !== "function") throw withCode(new TypeError("the callback is missing"), "ERR_INVALID_ARG_TYPE");

  try {
    const key = Buffer.from(job());
    queueMicrotask(() => callback(null, key));
  } catch (error) {
    queueMicrotask(() => callback(error as Error));
  }
}

function checkInteger(name: string, value: number, min: number, max = MAX_INT32): number {
  if (typeof value !== "number") throw withCode(new TypeError(`${name} must be a number`), "ERR_INVALID_ARG_TYPE");
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw withCode(new RangeError(`${name} must be an integer from ${min} to ${max}`), "ERR_OUT_OF_RANGE");
}

function withCode(error: Error, code: string): Error {
  return Object.assign(error, { code });
}
