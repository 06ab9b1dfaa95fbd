// The generated bindings of the host's cryptography. A failed call throws an error with the WIT error as its `payload`.

declare module "coracle:crypto/operations@0.1.0" {
  export type Error = { tag: "invalid-key" | "invalid-parameters" | "unsupported" | "limit-exceeded"; val: string };
  export type Hash = "sha1" | "sha256" | "sha384" | "sha512";
  export type Curve = "p256" | "p384" | "p521" | "ed25519";
  export type KeyFormat = "spki" | "pkcs8";
  export type Scheme = { tag: "rsa-pkcs1" | "rsa-pss" | "ecdsa"; val: Hash } | { tag: "ed25519" };

  type RsaSecret = Record<"d" | "p" | "q" | "dp" | "dq" | "qi", Uint8Array>;
  export type Key =
    | { tag: "rsa"; val: { n: Uint8Array; e: Uint8Array; secret?: RsaSecret } }
    | { tag: "curve"; val: { curve: Curve; point: Uint8Array; secret?: Uint8Array } };

  export function pbkdf2(
    hash: Hash,
    password: Uint8Array,
    salt: Uint8Array,
    iterations: number,
    length: number,
  ): Uint8Array;
  export function scrypt(
    password: Uint8Array,
    salt: Uint8Array,
    n: bigint,
    r: number,
    p: number,
    length: number,
  ): Uint8Array;
  export function bcrypt(password: Uint8Array, setting: string): string;

  export function decodeKey(format: KeyFormat, der: Uint8Array): Key;
  export function encodeKey(format: KeyFormat, key: Key): Uint8Array;
  export function generateKey(curve: Curve): Key;

  export function sign(scheme: Scheme, key: Key, message: Uint8Array): Uint8Array;
  export function verify(scheme: Scheme, key: Key, message: Uint8Array, signature: Uint8Array): boolean;
}
