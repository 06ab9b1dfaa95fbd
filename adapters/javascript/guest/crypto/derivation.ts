// PBKDF2 (RFC 8018) and HKDF (RFC 5869).

import { type Bytes, concat, toBytes } from "../web/bytes.ts";
import { HASHES, hashName, type Parameters, toUnsigned } from "./algorithms.ts";
import { hmac } from "./hmac.ts";
import { passwordHashes } from "./host.ts";

const MAX_HKDF_BLOCKS = 255;
const MAX_INT32 = 2 ** 31 - 1;

export async function derive(parameters: Parameters, secret: Bytes, bits: number | null): Promise<Bytes> {
  if (bits === null || !(bits >= 0 && bits % 8 === 0)) {
    throw new DOMException("the length is not a multiple of 8", "OperationError");
  }
  return (parameters.name === "PBKDF2" ? pbkdf2 : hkdf)(parameters, secret, toUnsigned(bits, "the length") / 8);
}

function pbkdf2(parameters: Parameters, password: Bytes, length: number): Bytes {
  const iterations = toUnsigned(parameters.iterations, "iterations");
  if (iterations === 0) throw new DOMException("PBKDF2 needs at least one iteration", "OperationError");
  if (iterations > MAX_INT32) throw new DOMException(`${iterations} iterations are too many`, "OperationError");
  return passwordHashes.pbkdf2(HASHES[hashName(parameters)].id, password, toBytes(parameters.salt), iterations, length);
}

async function hkdf(parameters: Parameters, secret: Bytes, length: number): Promise<Bytes> {
  const hash = hashName(parameters);
  const count = Math.ceil(length / HASHES[hash].size);
  if (count > MAX_HKDF_BLOCKS) throw new DOMException(`the length exceeds ${MAX_HKDF_BLOCKS} blocks`, "OperationError");

  const extract = await hmac(hash, toBytes(parameters.salt));
  const expand = await hmac(hash, await extract(secret));
  const blocks: Bytes[] = [];
  for (let index = 1; index <= count; index++) {
    const previous = blocks.at(-1) ?? new Uint8Array();
    blocks.push(await expand(concat([previous, toBytes(parameters.info), Uint8Array.of(index)])));
  }
  return concat(blocks).slice(0, length);
}
