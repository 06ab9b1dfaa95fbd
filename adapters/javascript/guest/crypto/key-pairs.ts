// Public and private keys: those of RSA, ECDSA and Ed25519. The engine's own trap, because it has no randomness for them.

import { type Curve, generateKey, type Key } from "coracle:crypto/operations@0.1.0";
import { toBytes } from "../web/bytes.ts";
import { hashName, normalize, type Parameters, RSA_ALGORITHMS, unsupported } from "./algorithms.ts";
import { callHost } from "./host.ts";
import { CURVE_NAMES, checkRestrictions, decodeJwk, encodeJwk } from "./jwk.ts";
import { keyOperations, validate } from "./key-operations.ts";
import { checkUsages, createKey, type KeyOptions } from "./keys.ts";

const ECDSA_CURVES = ["p256", "p384", "p521"] as const;

export function importKey(format: KeyFormat, data: unknown, parameters: Parameters, ...options: KeyOptions): CryptoKey {
  const curve = curveOf(parameters);
  const jwk = data as JsonWebKey;
  if (format === "jwk" && (typeof data !== "object" || data === null)) throw new TypeError("a JWK must be an object");
  const isPrivate = format === "jwk" ? jwk.d !== undefined : format === "pkcs8";
  checkUsages(options[1], isPrivate ? ["sign"] : ["verify"]);

  let key: Key;
  if (format === "jwk") {
    checkRestrictions(jwk, "sig", jwkAlgorithms(parameters), ...options);
    key = validate(decodeJwk(jwk, curve));
  } else if (format === "raw" && curve) {
    key = validate({ tag: "curve", val: { curve, point: toBytes(data) } });
  } else if (format === "spki" || format === "pkcs8") {
    key = keyOperations.decode(format, toBytes(data));
  } else {
    throw unsupported("importKey", `${format} for ${parameters.name}`);
  }

  if ((key.tag === "curve" ? key.val.curve : undefined) !== curve) {
    throw new DOMException(
      `failed to import the key: it is not for ${curve ? CURVE_NAMES[curve] : "RSA"}`,
      "DataError",
    );
  }
  return toCryptoKey(key, parameters, ...options);
}

export function exportKey(format: KeyFormat, cryptoKey: CryptoKey, key: Key): ArrayBuffer | JsonWebKey {
  const parameters = normalize(cryptoKey.algorithm);
  if (format === "jwk") {
    const alg = parameters.name === "ECDSA" ? {} : { alg: jwkAlgorithms(parameters)[0] };
    return { ...encodeJwk(key), ...alg, ext: true, key_ops: [...cryptoKey.usages] };
  }

  let encode: () => Uint8Array;
  if (format === "spki" || format === "pkcs8") encode = () => keyOperations.encode(format, key);
  else if (format === "raw" && key.tag === "curve") encode = () => key.val.point;
  else throw unsupported("exportKey", `${format} for ${parameters.name}`);

  if (cryptoKey.type !== (format === "pkcs8" ? "private" : "public")) {
    throw new DOMException(`a ${cryptoKey.type} key cannot be exported as ${format}`, "InvalidAccessError");
  }
  return new Uint8Array(encode()).buffer;
}

export function generateKeyPair(parameters: Parameters, ...options: KeyOptions): CryptoKeyPair {
  const [extractable, usages] = options;
  const curve = curveOf(parameters);
  if (!curve) throw unsupported("generateKey", `${parameters.name}: import a key, or use ECDSA or Ed25519`);
  checkUsages(usages, ["sign", "verify"]);

  const key = callHost("generate a key", () => generateKey(curve));
  const publicPart = { ...key, val: { ...key.val, secret: undefined } } as Key;
  const only = (usage: KeyUsage) => (usages.includes(usage) ? [usage] : []);
  return {
    publicKey: toCryptoKey(publicPart, parameters, true, only("verify")),
    privateKey: toCryptoKey(key, parameters, extractable, only("sign")),
  };
}

function toCryptoKey(key: Key, parameters: Parameters, ...options: KeyOptions): CryptoKey {
  const type = key.val.secret ? "private" : "public";
  return createKey(type, key, keyAlgorithm(key, parameters), ...options);
}

function keyAlgorithm(key: Key, parameters: Parameters): object {
  const { name } = parameters;
  if (key.tag === "curve") return name === "ECDSA" ? { name, namedCurve: CURVE_NAMES[key.val.curve] } : { name };

  const { n, e } = key.val;
  const modulusLength = (n.length - 1) * 8 + (32 - Math.clz32(n[0] ?? 0));
  return { name, modulusLength, publicExponent: new Uint8Array(e), hash: { name: hashName(parameters) } };
}

/** Returns `undefined` for RSA. */
function curveOf({ name, namedCurve }: Parameters): Curve | undefined {
  if (RSA_ALGORITHMS.includes(name)) return undefined;
  if (name === "Ed25519") return "ed25519";
  if (namedCurve === undefined) throw new TypeError(`${name} needs a namedCurve`);

  const curve = ECDSA_CURVES.find((curve) => CURVE_NAMES[curve] === namedCurve);
  if (curve) return curve;
  throw new DOMException(`${name} does not support the curve ${namedCurve}`, "NotSupportedError");
}

/** The values that a JWK's `alg` can have. */
function jwkAlgorithms(parameters: Parameters): string[] {
  const { name, namedCurve = "" } = parameters;
  if (name === "Ed25519") return ["EdDSA", "Ed25519"];
  if (name === "ECDSA") return [namedCurve === "P-521" ? "ES512" : namedCurve.replace("P-", "ES")];
  return [hashName(parameters).replace("SHA-", name === "RSA-PSS" ? "PS" : "RS")];
}
