// The algorithm arguments of `crypto.subtle`.

/** The union of all algorithms' parameters, with the name as the standard spells it. */
export interface Parameters {
  name: string;
  hash?: AlgorithmIdentifier;
  length?: number;
  namedCurve?: string;
  salt?: BufferSource;
  saltLength?: number;
  info?: BufferSource;
  iterations?: number;
  iv?: BufferSource;
  counter?: BufferSource;
  additionalData?: BufferSource;
  tagLength?: number;
}

/** The host's name and the digest's size in bytes. */
export const HASHES = {
  "SHA-1": { id: "sha1", size: 20 },
  "SHA-256": { id: "sha256", size: 32 },
  "SHA-384": { id: "sha384", size: 48 },
  "SHA-512": { id: "sha512", size: 64 },
} as const;

export const AES_ALGORITHMS = ["AES-GCM", "AES-CBC", "AES-CTR"];
export const DERIVATION_ALGORITHMS = ["PBKDF2", "HKDF"];
export const SECRET_KEY_ALGORITHMS = ["HMAC", ...AES_ALGORITHMS, ...DERIVATION_ALGORITHMS];
export const RSA_ALGORITHMS = ["RSASSA-PKCS1-v1_5", "RSA-PSS"];
export const KEY_PAIR_ALGORITHMS = [...RSA_ALGORITHMS, "ECDSA", "Ed25519"];

/** All other names are in upper case. */
const SPELLINGS = new Map(KEY_PAIR_ALGORITHMS.map((name) => [name.toUpperCase(), name]));

export function normalize(algorithm: AlgorithmIdentifier): Parameters {
  const parameters = typeof algorithm === "string" ? { name: algorithm } : algorithm;
  const name = String(parameters.name).toUpperCase();
  return { ...parameters, name: SPELLINGS.get(name) ?? name };
}

export function unsupported(operation: string, name: string): DOMException {
  return new DOMException(`crypto.subtle.${operation} does not support ${name}`, "NotSupportedError");
}

export function hashName({ name, hash }: Parameters): keyof typeof HASHES {
  if (hash === undefined) throw new TypeError(`${name} needs a hash`);
  const normalized = normalize(hash).name;
  if (Object.hasOwn(HASHES, normalized)) return normalized as keyof typeof HASHES;
  throw new DOMException(`${name} does not support ${normalized}`, "NotSupportedError");
}

/** Converts as Web IDL's `[EnforceRange] unsigned long`. */
export function toUnsigned(value: unknown, name: string): number {
  const number = Math.trunc(Number(value));
  if (number >= 0 && number < 2 ** 32) return number;
  throw new TypeError(`${name} must be an unsigned 32-bit integer, but is ${value}`);
}
