// The arguments, callbacks and errors that are common to the functions of `node:crypto`.

import { Buffer } from "node:buffer";

export type Data = string | ArrayBuffer | ArrayBufferView;
export type Callback<T> = (error: Error | null, result?: T) => void;

/** The host's digests, with their sizes in bytes. */
export const HOST_DIGESTS = { sha1: 20, sha256: 32, sha384: 48, sha512: 64 };

/** Returns a view of binary data, not a copy. */
export function toBytes(data: Data, encoding?: BufferEncoding): Uint8Array {
  if (typeof data === "string") return Buffer.from(data, encoding);
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
  if (data instanceof ArrayBuffer) return new Uint8Array(data);
  throw new TypeError("the data must be a string, an ArrayBuffer or a view of one");
}

/** Converts one of OpenSSL's aliases, such as `RSA-SHA256` and `SHA-256`, to `sha256`. */
export function digestName(alias: string): string {
  if (typeof alias !== "string") throw withCode(new TypeError("the digest must be a string"), "ERR_INVALID_ARG_TYPE");
  return alias.toLowerCase().replace(/^rsa-|-|withrsaencryption$/g, "");
}

export function hostDigest(alias: string): keyof typeof HOST_DIGESTS {
  const name = digestName(alias);
  if (Object.hasOwn(HOST_DIGESTS, name)) return name as keyof typeof HOST_DIGESTS;
  throw withCode(new TypeError(`Invalid digest: ${alias}`), "ERR_CRYPTO_INVALID_DIGEST");
}

/** The job runs at once, because the app may then overwrite its inputs. */
export function runJob<T>(job: () => T, callback: Callback<T> | undefined): undefined {
  if (typeof callback !== "function") throw withCode(new TypeError("the callback is missing"), "ERR_INVALID_ARG_TYPE");

  try {
    const result = job();
    queueMicrotask(() => callback(null, result));
  } catch (error) {
    queueMicrotask(() => callback(error as Error));
  }
}

export function withCode(error: Error, code: string): Error {
  return Object.assign(error, { code });
}
