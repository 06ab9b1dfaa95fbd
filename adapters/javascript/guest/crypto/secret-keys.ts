// Secret keys: those of HMAC, AES and key derivation.

import { type Bytes, toBytes } from "../web/bytes.ts";
import {
  AES_ALGORITHMS,
  DERIVATION_ALGORITHMS,
  hashName,
  normalize,
  type Parameters,
  unsupported,
} from "./algorithms.ts";
import { blockSize } from "./hmac.ts";
import { checkRestrictions, decodeMember, encodeMember } from "./jwk.ts";
import { checkUsages, createKey, type KeyOptions } from "./keys.ts";

export function importSecret(bytes: Bytes, parameters: Parameters, ...options: KeyOptions): CryptoKey {
  const [extractable, usages] = options;
  const { name } = parameters;
  const length = bytes.length * 8;
  let algorithm: object = { name };
  if (name === "HMAC") {
    checkUsages(usages, ["sign", "verify"]);
    // An unset secret must not give valid signatures.
    if (length === 0) throw new DOMException("an HMAC key cannot be empty", "DataError");
    if (parameters.length && Math.ceil(parameters.length / 8) !== bytes.length) {
      throw new DOMException(`the HMAC key has ${length} bits, not ${parameters.length}`, "DataError");
    }
    algorithm = { name, hash: { name: hashName(parameters) }, length };
  } else if (AES_ALGORITHMS.includes(name)) {
    checkUsages(usages, ["encrypt", "decrypt", "wrapKey", "unwrapKey"]);
    if (![128, 192, 256].includes(length)) throw new DOMException(`an AES key cannot have ${length} bits`, "DataError");
    algorithm = { name, length };
  } else {
    checkUsages(usages, ["deriveKey", "deriveBits"]);
    if (extractable) throw new DOMException(`a key for ${name} cannot be extractable`, "SyntaxError");
  }
  return createKey("secret", bytes, algorithm, ...options);
}

export function decodeSecret(format: KeyFormat, data: unknown, parameters: Parameters, ...options: KeyOptions): Bytes {
  const { name } = parameters;
  if (format === "raw") return toBytes(data).slice();
  if (format !== "jwk" || DERIVATION_ALGORITHMS.includes(name)) throw unsupported("importKey", `${format} for ${name}`);

  const jwk = data as JsonWebKey;
  if (jwk.kty !== "oct") throw new DOMException("the JWK of a secret key must have the kty oct", "DataError");
  const bytes = decodeMember(jwk, "k");
  checkRestrictions(jwk, name === "HMAC" ? "sig" : "enc", [jwkAlgorithm(parameters, bytes)], ...options);
  return bytes;
}

export function exportSecret(format: KeyFormat, key: CryptoKey, bytes: Bytes): ArrayBuffer | JsonWebKey {
  const parameters = normalize(key.algorithm);
  if (format === "raw") return bytes.slice().buffer;
  if (format !== "jwk") throw unsupported("exportKey", `${format} for ${parameters.name}`);
  return {
    kty: "oct",
    k: encodeMember(bytes),
    alg: jwkAlgorithm(parameters, bytes),
    ext: true,
    key_ops: [...key.usages],
  };
}

/** The size in bytes of a new key. An HMAC key defaults to the block size of its hash. */
export function keySize(operation: string, parameters: Parameters): number {
  const { name, length } = parameters;
  if (AES_ALGORITHMS.includes(name)) return (length ?? 0) / 8;
  if (name !== "HMAC") throw unsupported(operation, name);
  return length ? Math.ceil(length / 8) : blockSize(hashName(parameters));
}

function jwkAlgorithm(parameters: Parameters, bytes: Bytes): string {
  if (parameters.name === "HMAC") return hashName(parameters).replace("SHA-", "HS");
  return parameters.name.replace("AES-", `A${bytes.length * 8}`);
}
