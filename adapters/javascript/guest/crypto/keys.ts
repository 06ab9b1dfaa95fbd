// Secret keys: those of HMAC, AES and key derivation.

import { type Bytes, toBytes } from "../web/bytes.ts";
import { blockSize } from "./hmac.ts";

/** The union of all algorithms' parameters, with the name in upper case. */
export interface Parameters {
  name: string;
  hash?: AlgorithmIdentifier;
  length?: number;
  salt?: BufferSource;
  info?: BufferSource;
  iterations?: number;
  iv?: BufferSource;
  counter?: BufferSource;
  additionalData?: BufferSource;
  tagLength?: number;
}

export const AES_ALGORITHMS = ["AES-GCM", "AES-CBC", "AES-CTR"];
export const DERIVATION_ALGORITHMS = ["PBKDF2", "HKDF"];

const secrets = new WeakMap<CryptoKey, Bytes>();

export function normalize(algorithm: AlgorithmIdentifier): Parameters {
  const parameters = typeof algorithm === "string" ? { name: algorithm } : algorithm;
  return { ...parameters, name: String(parameters.name).toUpperCase() };
}

export function unsupported(operation: string, name: string): DOMException {
  return new DOMException(`crypto.subtle.${operation} does not support ${name}`, "NotSupportedError");
}

export function hashName({ name, hash }: Parameters): string {
  if (hash === undefined) throw new TypeError(`${name} needs a hash`);
  const normalized = normalize(hash).name;
  if (/^SHA-(1|256|384|512)$/.test(normalized)) return normalized;
  throw new DOMException(`${name} does not support ${normalized}`, "NotSupportedError");
}

export function isSecretAlgorithm(name: string): boolean {
  return name === "HMAC" || AES_ALGORITHMS.includes(name) || DERIVATION_ALGORITHMS.includes(name);
}

export function importSecret(bytes: Bytes, parameters: Parameters, extractable: boolean, usages: KeyUsage[]) {
  const { name } = parameters;
  const length = bytes.length * 8;
  let algorithm: object = { name };
  if (name === "HMAC") {
    // An unset secret must not give valid signatures.
    if (length === 0) throw new DOMException("an HMAC key cannot be empty", "DataError");
    algorithm = { name, hash: { name: hashName(parameters) }, length };
  } else if (AES_ALGORITHMS.includes(name)) {
    if (![128, 192, 256].includes(length)) throw new DOMException(`an AES key cannot have ${length} bits`, "DataError");
    algorithm = { name, length };
  }

  const key: CryptoKey = Object.create(CryptoKey.prototype, {
    type: { value: "secret" },
    algorithm: { value: algorithm },
    extractable: { value: Boolean(extractable) },
    usages: { value: Object.freeze([...usages]) },
    [Symbol.toStringTag]: { value: "CryptoKey" },
  });
  secrets.set(key, bytes);
  return key;
}

/** Returns the key's bytes, if it may be used for this algorithm and operation. */
export function secretFor(key: CryptoKey, name: string, usage: KeyUsage): Bytes {
  const bytes = secrets.get(key);
  if (bytes && key.algorithm.name === name && key.usages.includes(usage)) return bytes;
  throw new DOMException(`the key does not allow ${usage} with ${name}`, "InvalidAccessError");
}

export function decodeSecret(format: KeyFormat, data: unknown): Bytes {
  if (format === "raw") return toBytes(data).slice();

  const { kty, k } = data as JsonWebKey;
  if (format !== "jwk" || kty !== "oct" || k === undefined) {
    throw new DOMException("a secret key is raw, or a JWK of type oct", "DataError");
  }
  return Uint8Array.from(atob(k.replaceAll("-", "+").replaceAll("_", "/")), (character) => character.charCodeAt(0));
}

export function exportSecret(format: KeyFormat, key: CryptoKey): ArrayBuffer | JsonWebKey {
  const bytes = secrets.get(key);
  const { name, hash } = normalize(key.algorithm);
  if (!bytes || (format !== "raw" && format !== "jwk")) throw unsupported("exportKey", `${format} for ${name}`);
  if (!key.extractable) throw new DOMException("the key is not extractable", "InvalidAccessError");
  if (format === "raw") return bytes.slice().buffer;

  const base64 = btoa(String.fromCharCode(...bytes));
  const k = base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  const alg = hash ? normalize(hash).name.replace("SHA-", "HS") : `A${bytes.length * 8}${name.slice("AES-".length)}`;
  return { kty: "oct", k, alg, ext: true, key_ops: [...key.usages] };
}

/** The size in bytes of a new key. An HMAC key defaults to the block size of its hash. */
export function keySize(operation: string, parameters: Parameters): number {
  const { name, length } = parameters;
  if (AES_ALGORITHMS.includes(name)) return (length ?? 0) / 8;
  if (name !== "HMAC") throw unsupported(operation, name);
  return length ? Math.ceil(length / 8) : blockSize(hashName(parameters));
}
