// HMAC (RFC 2104) on the engine's digests. The engine's own HMAC keys point into the buffer that they were imported
// from, so they change when the garbage collector moves or frees it.

import { type Bytes, concat } from "../web/bytes.ts";

export type Mac = (data: Bytes) => Promise<Bytes>;

const digest = crypto.subtle.digest.bind(crypto.subtle);

/** `hash` is one of `SHA-1`, `SHA-256`, `SHA-384` and `SHA-512`. */
export function blockSize(hash: string): number {
  return hash === "SHA-384" || hash === "SHA-512" ? 128 : 64;
}

export async function hmac(hash: string, secret: Bytes): Promise<Mac> {
  const key = new Uint8Array(blockSize(hash));
  key.set(secret.length > key.length ? new Uint8Array(await digest(hash, secret)) : secret);
  const innerPad = key.map((byte) => byte ^ 0x36);
  const outerPad = key.map((byte) => byte ^ 0x5c);

  return async (data) => {
    const inner = new Uint8Array(await digest(hash, concat([innerPad, data]).buffer));
    return new Uint8Array(await digest(hash, concat([outerPad, inner]).buffer));
  };
}
