// PBKDF2 (RFC 8018) and HKDF (RFC 5869) on the engine's HMAC, which is far faster than an interpreted one.

import { type Bytes, concat, toBytes } from "../web/bytes.ts";
import { engineImportKey, type Parameters } from "./keys.ts";

type Mac = (data: BufferSource) => Promise<ArrayBuffer>;

export async function derive(parameters: Parameters, secret: Bytes, bits: number): Promise<Bytes> {
  if (!(bits >= 0 && bits % 8 === 0)) throw new DOMException("the length is not a multiple of 8", "OperationError");
  const nextBlock = await (parameters.name === "PBKDF2" ? pbkdf2 : hkdf)(parameters, secret);

  const blocks: Bytes[] = [];
  for (let length = 0; length * 8 < bits; ) {
    const block = await nextBlock(blocks.length + 1);
    blocks.push(block);
    length += block.length;
  }
  return concat(blocks).slice(0, bits / 8);
}

async function pbkdf2({ hash, salt, iterations = 0 }: Parameters, password: Bytes) {
  if (!(iterations >= 1)) throw new DOMException("PBKDF2 needs at least one iteration", "OperationError");
  const mac = await hmac(hash, password);

  return async (index: number) => {
    let previous = await mac(concat([toBytes(salt), Uint8Array.of(index >> 24, index >> 16, index >> 8, index)]));
    const block = new Int32Array(previous.slice(0));
    for (let iteration = 1; iteration < iterations; iteration++) {
      previous = await mac(previous);
      const words = new Int32Array(previous);
      for (let word = block.length - 1; word >= 0; word--) (block[word] as number) ^= words[word] as number;
    }
    return new Uint8Array(block.buffer);
  };
}

async function hkdf({ hash, salt, info }: Parameters, secret: Bytes) {
  const extract = await hmac(hash, toBytes(salt));
  const expand = await hmac(hash, new Uint8Array(await extract(secret)));

  let previous = new Uint8Array();
  return async (index: number) => {
    if (index > 255) throw new DOMException("the length exceeds 255 blocks", "OperationError");
    previous = new Uint8Array(await expand(concat([previous, toBytes(info), Uint8Array.of(index)])));
    return previous;
  };
}

async function hmac(hash: AlgorithmIdentifier | undefined, secret: Bytes): Promise<Mac> {
  // Web Crypto rejects an empty key. HMAC pads keys with zeros, so one zero byte is the same key.
  const bytes = secret.length > 0 ? secret : new Uint8Array(1);
  const key = await engineImportKey("raw", bytes, { name: "HMAC", hash }, false, ["sign"]);
  return crypto.subtle.sign.bind(crypto.subtle, "HMAC", key);
}
