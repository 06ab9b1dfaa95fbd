// `CryptoKey` objects, and the key material behind them.

import type { Key } from "coracle:crypto/operations@0.1.0";
import type { Bytes } from "../web/bytes.ts";
import type { Parameters } from "./algorithms.ts";

export type KeyOptions = [extractable: boolean, usages: KeyUsage[]];

/** The bytes of a secret key, or the host's form of a public or private key. */
type Material = Bytes | Key;

const materials = new WeakMap<CryptoKey, Material>();

export function createKey(type: KeyType, material: Material, algorithm: object, ...options: KeyOptions): CryptoKey {
  const [extractable, usages] = options;
  if (type !== "public" && usages.length === 0) throw new DOMException(`a ${type} key needs a usage`, "SyntaxError");

  const key: CryptoKey = Object.create(CryptoKey.prototype, {
    type: { value: type },
    algorithm: { value: algorithm },
    extractable: { value: Boolean(extractable) },
    usages: { value: Object.freeze([...new Set(usages)]) },
    [Symbol.toStringTag]: { value: "CryptoKey" },
  });
  materials.set(key, material);
  return key;
}

export function checkUsages(usages: KeyUsage[], allowed: KeyUsage[]): void {
  for (const usage of usages) {
    if (!allowed.includes(usage)) throw new DOMException(`the key cannot have the usage ${usage}`, "SyntaxError");
  }
}

/** Returns the material, if the key may be used for this algorithm and operation. The algorithm determines `T`. */
export function materialFor<T extends Material>(key: CryptoKey, { name }: Parameters, usage: KeyUsage): T {
  const material = materialOf(key);
  if (key.algorithm.name === name && key.usages.includes(usage)) return material as T;
  throw new DOMException(`the key does not allow ${usage} with ${name}`, "InvalidAccessError");
}

export function extractMaterial(key: CryptoKey): Material {
  const material = materialOf(key);
  if (key.extractable) return material;
  throw new DOMException("the key is not extractable", "InvalidAccessError");
}

function materialOf(key: CryptoKey): Material {
  const material = materials.get(key);
  if (material) return material;
  throw new TypeError("the key is not a CryptoKey");
}
