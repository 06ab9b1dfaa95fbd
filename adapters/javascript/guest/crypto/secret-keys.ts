// Secret keys: those of HMAC, AES and key derivation.

import { type Bytes, toBytes } from "../web/bytes.ts";
import { AES_ALGORITHMS, hashName, normalize, type Parameters, unsupported } from "./algorithms.ts";
import { blockSize } from "./hmac.ts";
import { decodeMember, encodeMember } from "./jwk.ts";
import { createKey, type KeyOptions } from "./keys.ts";

export function importSecret(bytes: Bytes, parameters: Parameters, ...options: KeyOptions): CryptoKey {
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
  return createKey("secret", bytes, algorithm, ...options);
}

export function decodeSecret(format: KeyFormat, data: unknown): Bytes {
  if (format === "raw") return toBytes(data).slice();
  if (format === "jwk" && (data as JsonWebKey).kty === "oct") return decodeMember(data as JsonWebKey, "k");
  throw new DOMException("a secret key is raw, or a JWK of type oct", "DataError");
}

export function exportSecret(format: KeyFormat, key: CryptoKey, bytes: Bytes): ArrayBuffer | JsonWebKey {
  const { name, hash } = normalize(key.algorithm);
  if (format === "raw") return bytes.slice().buffer;
  if (format !== "jwk") throw unsupported("exportKey", `${format} for ${name}`);

  const alg = hash ? normalize(hash).name.replace("SHA-", "HS") : `A${bytes.length * 8}${name.slice("AES-".length)}`;
  return { kty: "oct", k: encodeMember(bytes), alg, ext: true, key_ops: [...key.usages] };
}

/** The size in bytes of a new key. An HMAC key defaults to the block size of its hash. */
export function keySize(operation: string, parameters: Parameters): number {
  const { name, length } = parameters;
  if (AES_ALGORITHMS.includes(name)) return (length ?? 0) / 8;
  if (name !== "HMAC") throw unsupported(operation, name);
  return length ? Math.ceil(length / 8) : blockSize(hashName(parameters));
}
