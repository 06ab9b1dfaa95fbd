// Calls of the host's cryptography, with the errors of Web Crypto.

import * as host from "coracle:crypto/operations@0.1.0";
import { errorPayload } from "../host/bindings.ts";
import type { Bytes } from "../web/bytes.ts";

const ERROR_NAMES: Record<host.Error["tag"], string> = {
  "invalid-key": "DataError",
  "invalid-parameters": "OperationError",
  unsupported: "NotSupportedError",
  "limit-exceeded": "OperationError",
};

/** `action` follows "failed to" in an error. Returned arrays belong to another realm, so the app must get copies. */
export function callHost<T>(action: string, call: () => T): T {
  try {
    return call();
  } catch (error) {
    const { tag, val } = errorPayload<host.Error>(error);
    throw new DOMException(`failed to ${action}: ${val}`, ERROR_NAMES[tag]);
  }
}

/** The shims use these too. Each number must be an integer below 2^31: the engine passes a larger one as another value. */
export const passwordHashes = {
  pbkdf2(hash: host.Hash, password: Uint8Array, salt: Uint8Array, iterations: number, length: number): Bytes {
    return derive(length, () => host.pbkdf2(hash, password, salt, iterations, length));
  },

  scrypt(password: Uint8Array, salt: Uint8Array, n: number, r: number, p: number, length: number): Bytes {
    return derive(length, () => host.scrypt(password, salt, BigInt(n), r, p, length));
  },

  bcrypt(password: Uint8Array, setting: string): string {
    return callHost("hash the password", () => host.bcrypt(password, setting));
  },
};

/** Web Crypto and Node.js allow an empty key, and the RFCs do not. */
function derive(length: number, call: () => Uint8Array): Bytes {
  return length === 0 ? new Uint8Array() : new Uint8Array(callHost("derive a key", call));
}
