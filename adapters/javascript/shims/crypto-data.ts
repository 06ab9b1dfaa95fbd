// The binary arguments of `node:crypto`.

import { Buffer } from "node:buffer";

export type Data = string | ArrayBuffer | ArrayBufferView;

/** Returns a view of binary data, not a copy. */
export function toBytes(data: Data, encoding?: BufferEncoding): Uint8Array {
  if (typeof data === "string") return Buffer.from(data, encoding);
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
  if (data instanceof ArrayBuffer) return new Uint8Array(data);
  throw new TypeError("the data must be a string, an ArrayBuffer or a view of one");
}
