// The host's password hashes, which the engine provides.

export function passwordHashes(): typeof import("../guest/crypto/host.ts").passwordHashes {
  return Reflect.get(globalThis, Symbol.for("coracle.passwordHashes"));
}
