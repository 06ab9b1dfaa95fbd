// The stored form of a key-value entry.
//
// A value without metadata or an expiration is stored as it is, so other languages and `coracle kv` can read it. Any
// other is stored as `MAGIC`, one line of JSON and the value, so that a single write replaces all three. The
// cluster's store reads `expiration`, which must be the first member of the JSON.

export interface Entry {
  value: Uint8Array<ArrayBuffer>;
  metadata?: unknown;
  /** Seconds since the Unix epoch. */
  expiration?: number;
}

const MAGIC = Uint8Array.from("\0coracle-kv-1\n", (character) => character.charCodeAt(0));
const NEWLINE = 0x0a;

export function encodeEntry({ value, metadata, expiration }: Entry): Uint8Array {
  if (metadata === undefined && expiration === undefined && !hasMagic(value)) return value;

  const header = new TextEncoder().encode(`${JSON.stringify({ expiration, metadata })}\n`);
  const stored = new Uint8Array(MAGIC.length + header.length + value.length);
  stored.set(MAGIC);
  stored.set(header, MAGIC.length);
  stored.set(value, MAGIC.length + header.length);
  return stored;
}

/** The entry's value is a copy with a buffer of its own. */
export function decodeEntry(stored: Uint8Array): Entry {
  if (!hasMagic(stored)) return { value: new Uint8Array(stored) };

  const headerEnd = stored.indexOf(NEWLINE, MAGIC.length);
  const header = JSON.parse(new TextDecoder().decode(new Uint8Array(stored.subarray(MAGIC.length, headerEnd))));
  return { ...header, value: new Uint8Array(stored.subarray(headerEnd + 1)) };
}

function hasMagic(bytes: Uint8Array): boolean {
  return MAGIC.every((byte, index) => bytes[index] === byte);
}
