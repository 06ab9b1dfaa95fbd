// JSON Web Keys (RFC 7517, 7518 and 8037).

import type { Curve, Key } from "coracle:crypto/operations@0.1.0";
import { type Bytes, concat } from "../web/bytes.ts";
import type { KeyOptions } from "./keys.ts";

/** The names that JWKs and Web Crypto have for the host's curves. */
export const CURVE_NAMES: Record<Curve, string> = { p256: "P-256", p384: "P-384", p521: "P-521", ed25519: "Ed25519" };

const RSA_SECRET_MEMBERS = ["d", "p", "q", "dp", "dq", "qi"] as const;
/** The first byte of an uncompressed point (SEC 1). */
const UNCOMPRESSED = Uint8Array.of(4);

/** Reads a key on `curve`, or without one an RSA key. The host validates the numbers. */
export function decodeJwk(jwk: JsonWebKey, curve: Curve | undefined): Key {
  const member = (name: keyof JsonWebKey) => decodeMember(jwk, name);
  const isPrivate = jwk.d !== undefined;
  if (jwk.kty !== keyType(curve)) throw invalid(`its kty is not ${keyType(curve)}`);

  if (!curve) {
    const members = isPrivate ? RSA_SECRET_MEMBERS.map((name) => [name, member(name)]) : undefined;
    return { tag: "rsa", val: { n: member("n"), e: member("e"), secret: members && Object.fromEntries(members) } };
  }

  if (jwk.crv !== CURVE_NAMES[curve]) throw invalid(`its crv is not ${CURVE_NAMES[curve]}`);
  let point = member("x");
  if (curve !== "ed25519") {
    const y = member("y");
    if (y.length !== point.length) throw invalid("x and y differ in length");
    point = concat([UNCOMPRESSED, point, y]);
  }
  return { tag: "curve", val: { curve, point, secret: isPrivate ? member("d") : undefined } };
}

export function encodeJwk(key: Key): JsonWebKey {
  if (key.tag === "rsa") {
    const { n, e, secret } = key.val;
    return { kty: "RSA", ...encodeMembers({ n, e, ...secret }) };
  }

  const { curve, point, secret } = key.val;
  const middle = (point.length + 1) / 2;
  const coordinates = curve === "ed25519" ? { x: point } : { x: point.slice(1, middle), y: point.slice(middle) };
  const members = encodeMembers({ ...coordinates, ...(secret && { d: secret }) });
  return { kty: keyType(curve), crv: CURVE_NAMES[curve], ...members };
}

/** Throws unless the JWK allows this use with one of `algorithms`, and these options. */
export function checkRestrictions(jwk: JsonWebKey, use: "sig" | "enc", algorithms: string[], ...options: KeyOptions) {
  const [extractable, usages] = options;
  const { alg, key_ops, ext } = jwk;
  if (alg !== undefined && !algorithms.includes(alg)) throw invalid(`its alg is not ${algorithms.join(" or ")}`);
  if (jwk.use !== undefined && jwk.use !== use && usages.length > 0) throw invalid(`its use is not ${use}`);
  if (ext === false && extractable) throw invalid("it is not extractable");

  if (key_ops === undefined) return;
  const allowed = new Set(key_ops);
  if (allowed.size !== key_ops.length) throw invalid("its key_ops has a duplicate");
  if (!usages.every((usage) => allowed.has(usage))) throw invalid(`its key_ops does not allow ${usages}`);
}

export function decodeMember(jwk: JsonWebKey, name: keyof JsonWebKey): Bytes {
  try {
    // Some providers publish plain base64, which workerd accepts too.
    return Uint8Array.fromBase64((jwk[name] as string).replaceAll("-", "+").replaceAll("_", "/"));
  } catch {
    throw invalid(`its member ${name} is missing or not base64url`);
  }
}

export function encodeMember(bytes: Uint8Array): string {
  return new Uint8Array(bytes).toBase64({ alphabet: "base64url", omitPadding: true });
}

function encodeMembers(members: Record<string, Uint8Array | undefined>): JsonWebKey {
  return Object.fromEntries(Object.entries(members).map(([name, bytes]) => [name, bytes && encodeMember(bytes)]));
}

function keyType(curve: Curve | undefined): string {
  if (!curve) return "RSA";
  return curve === "ed25519" ? "OKP" : "EC";
}

function invalid(cause: string): DOMException {
  return new DOMException(`failed to import the JWK: ${cause}`, "DataError");
}
