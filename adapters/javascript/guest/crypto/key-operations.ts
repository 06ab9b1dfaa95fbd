// The host's operations on public and private keys, which `crypto.subtle` and the shim of `node:crypto` share.

import * as host from "coracle:crypto/operations@0.1.0";
import type { Bytes } from "../web/bytes.ts";
import { callHost } from "./host.ts";
import { CURVE_NAMES, decodeJwk, encodeJwk } from "./jwk.ts";

export const keyOperations = {
  decode(format: host.KeyFormat, der: Uint8Array): host.Key {
    return callHost("import the key", () => host.decodeKey(format, der));
  },

  encode(format: host.KeyFormat, key: host.Key): Bytes {
    return new Uint8Array(callHost("export the key", () => host.encodeKey(format, key)));
  },

  decodeJwk(jwk: JsonWebKey): host.Key {
    const curve = (Object.keys(CURVE_NAMES) as host.Curve[]).find((curve) => CURVE_NAMES[curve] === jwk.crv);
    if (curve || jwk.crv === undefined) return validate(decodeJwk(jwk, curve));
    throw new DOMException(`failed to import the JWK: the curve ${jwk.crv} is not supported`, "NotSupportedError");
  },

  encodeJwk,

  sign(scheme: host.Scheme, key: host.Key, message: Uint8Array): Bytes {
    return new Uint8Array(callHost("sign", () => host.sign(scheme, key, message)));
  },

  verify(scheme: host.Scheme, key: host.Key, message: Uint8Array, signature: Uint8Array): boolean {
    return callHost("verify", () => host.verify(scheme, key, message, signature));
  },
};

/** Returns the key in its canonical form, such as without leading zeros. */
export function validate(key: host.Key): host.Key {
  const format = key.val.secret ? "pkcs8" : "spki";
  return callHost("import the key", () => host.decodeKey(format, host.encodeKey(format, key)));
}
