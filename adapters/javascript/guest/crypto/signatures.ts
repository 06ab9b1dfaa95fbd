// Signatures with public and private keys.

import type * as host from "coracle:crypto/operations@0.1.0";
import type { Bytes } from "../web/bytes.ts";
import { HASHES, hashName, type Parameters, toUnsigned } from "./algorithms.ts";
import { keyOperations } from "./key-operations.ts";
import { materialFor } from "./keys.ts";

export function sign(parameters: Parameters, key: CryptoKey, message: Bytes): Bytes {
  const material = materialFor<host.Key>(key, parameters, "sign");
  return keyOperations.sign(schemeOf(parameters, key), material, message);
}

export function verify(parameters: Parameters, key: CryptoKey, signature: Bytes, message: Bytes): boolean {
  const material = materialFor<host.Key>(key, parameters, "verify");
  return keyOperations.verify(schemeOf(parameters, key), material, message, signature);
}

function schemeOf(parameters: Parameters, key: CryptoKey): host.Scheme {
  if (parameters.name === "Ed25519") return { tag: "ed25519" };
  if (parameters.name === "ECDSA") return { tag: "ecdsa", val: HASHES[hashName(parameters)].id };

  // An RSA key is bound to its hash.
  const { id, size } = HASHES[hashName(key.algorithm)];
  if (parameters.name !== "RSA-PSS") return { tag: "rsa-pkcs1", val: id };
  if (toUnsigned(parameters.saltLength, "saltLength") === size) return { tag: "rsa-pss", val: id };
  throw new DOMException(`RSA-PSS supports only the digest's size as its saltLength: ${size}`, "NotSupportedError");
}
