// PBKDF2 (RFC 8018) and HKDF (RFC 5869).

import { type Bytes, concat, toBytes } from "../web/bytes.ts";
import { hmac } from "./hmac.ts";
import { hashName, type Parameters } from "./keys.ts";

export async function derive(parameters: Parameters, secret: Bytes, bits: number | null): Promise<Bytes> {
  if (bits === null || !(bits >= 0 && bits % 8 === 0)) {
    throw new DOMException("the length is not a multiple of 8", "OperationError");
  }
  const nextBlock = await (parameters.name === "PBKDF2" ? pbkdf2 : hkdf)(parameters, secret);

  const blocks: Bytes[] = [];
  for (let length = 0; length * 8 < bits; ) {
    const block = await nextBlock(blocks.length + 1);
    blocks.push(block);
    length += block.length;
  }
  return concat(blocks).slice(0, bits / 8);
}

async function pbkdf2(parameters: Parameters, password: Bytes) {
  const { salt, iterations = 0 } = parameters;
  if (!(iterations >= 1)) throw new DOMException("PBKDF2 needs at least one iteration", "OperationError");
  const mac = await hmac(hashName(parameters), password);

  return async (index: number) => {
    let previous = await mac(concat([toBytes(salt), Uint8Array.of(index >> 24, index >> 16, index >> 8, index)]));
    const block = new Int32Array(previous.slice().buffer);
    for (let iteration = 1; iteration < iterations; iteration++) {
      previous = await mac(previous);
      const words = new Int32Array(previous.buffer);
      for (let word = block.length - 1; word >= 0; word--) (block[word] as number) ^= words[word] as number;
    }
    return new Uint8Array(block.buffer);
  };
}

async function hkdf(parameters: Parameters, secret: Bytes) {
  const hash = hashName(parameters);
  const extract = await hmac(hash, toBytes(parameters.salt));
  const expand = await hmac(hash, await extract(secret));

  let previous = new Uint8Array();
  return async (index: number) => {
    if (index > 255) throw new DOMException("the length exceeds 255 blocks", "OperationError");
    previous = await expand(concat([previous, toBytes(parameters.info), Uint8Array.of(index)]));
    return previous;
  };
}
