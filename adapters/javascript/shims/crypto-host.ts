// The host's cryptography, which the engine provides.

export function passwordHashes(): typeof import("../guest/crypto/host.ts").passwordHashes {
  return Reflect.get(globalThis, Symbol.for("coracle.passwordHashes"));
}

export function keyOperations(): typeof import("../guest/crypto/key-operations.ts").keyOperations {
  return Reflect.get(globalThis, Symbol.for("coracle.keyOperations"));
}
