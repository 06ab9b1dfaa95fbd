// Conversions between strings and bytes.

export type Bytes = Uint8Array<ArrayBuffer>;

const encoder = new TextEncoder();
const decoder = new TextDecoder();

export function encodeUtf8(text: string): Bytes {
  return encoder.encode(text);
}

export function decodeUtf8(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}

/** Returns a view of the same memory. */
export function toBytes(data: unknown): Bytes {
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer as ArrayBuffer, data.byteOffset, data.byteLength);
  if (data instanceof ArrayBuffer) return new Uint8Array(data);
  throw new TypeError(`expected an ArrayBuffer or a typed array, but got ${typeof data}`);
}

/** Copies the chunks into a buffer of their total size. */
export function concat(chunks: Uint8Array[]): Bytes {
  // Iterators are slow without a JIT.
  let length = 0;
  for (let index = 0; index < chunks.length; index++) length += (chunks[index] as Uint8Array).length;

  const bytes = new Uint8Array(length);
  for (let index = 0, offset = 0; index < chunks.length; index++) {
    const chunk = chunks[index] as Uint8Array;
    bytes.set(chunk, offset);
    offset += chunk.length;
  }
  return bytes;
}
