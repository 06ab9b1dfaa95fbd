// The DER structures of keys and ECDSA signatures. The host reads only SPKI and PKCS #8, and validates the numbers.

import { Buffer } from "node:buffer";

export type Structure = keyof typeof STRUCTURES;

interface Element {
  tag: number;
  content: Buffer;
  /** With the tag and the length. */
  encoded: Buffer;
}

const INTEGER = 0x02;
const BIT_STRING = 0x03;
const OCTET_STRING = 0x04;
const SEQUENCE = 0x30;
/** The field `[0]`: the version of a certificate, or the curve of a SEC 1 key. */
const FIELD_0 = 0xa0;
const HIGH_BIT = 0x80;

/** The tags of each structure's first members. The first match counts. */
const STRUCTURES = {
  spki: [SEQUENCE, BIT_STRING],
  certificate: [SEQUENCE, SEQUENCE, BIT_STRING],
  pkcs8: [INTEGER, SEQUENCE, OCTET_STRING],
  sec1: [INTEGER, OCTET_STRING],
  pkcs1Private: [INTEGER, INTEGER, INTEGER],
  pkcs1Public: [INTEGER, INTEGER],
};

const RSA_ALGORITHM = Buffer.from("300d06092a864886f70d0101010500", "hex");
const EC_OID = Buffer.from("06072a8648ce3d0201", "hex");
const PKCS8_VERSION = Buffer.from([INTEGER, 1, 0]);
/** The position of the key in a TBSCertificate (RFC 5280), not counting the optional version. */
const CERTIFICATE_KEY_INDEX = 5;

export function structureOf(der: Buffer): Structure | undefined {
  const members = readSequence(der);
  const matches = (name: Structure) => STRUCTURES[name].every((tag, index) => members[index]?.tag === tag);
  return (Object.keys(STRUCTURES) as Structure[]).find(matches);
}

/** Converts a key or a certificate to a format of the host. Returns `undefined` for anything else. */
export function toHostFormat(der: Buffer): ["spki" | "pkcs8", Buffer] | undefined {
  const structure = structureOf(der);
  const members = readSequence(der);
  const pkcs8 = (algorithm: Buffer) => write(SEQUENCE, PKCS8_VERSION, algorithm, write(OCTET_STRING, der));

  switch (structure) {
    case "spki":
    case "pkcs8":
      return [structure, der];
    case "pkcs1Public":
      return ["spki", write(SEQUENCE, RSA_ALGORITHM, write(BIT_STRING, Buffer.alloc(1), der))];
    case "pkcs1Private":
      return ["pkcs8", pkcs8(RSA_ALGORITHM)];
    case "sec1": {
      const curve = members.find(({ tag }) => tag === FIELD_0);
      return curve && ["pkcs8", pkcs8(write(SEQUENCE, EC_OID, curve.content))];
    }
    case "certificate": {
      const fields = members.slice(0, 1).flatMap(({ content }) => readElements(content));
      const key = fields.filter(({ tag }) => tag !== FIELD_0)[CERTIFICATE_KEY_INDEX];
      return key && ["spki", key.encoded];
    }
    default:
      return undefined;
  }
}

/** Converts an ECDSA signature from `r` and `s` at fixed length (IEEE P1363) to DER. */
export function encodeSignature(signature: Buffer): Buffer {
  const size = signature.length / 2;
  const integers = [signature.subarray(0, size), signature.subarray(size)].map((number) => {
    const digits = number.subarray(number.findIndex(Boolean));
    // An INTEGER is signed.
    return write(INTEGER, Buffer.alloc((digits[0] ?? 0) & HIGH_BIT ? 1 : 0), digits);
  });
  return write(SEQUENCE, ...integers);
}

/** The inverse of `encodeSignature`, for numbers of `size` bytes. Like OpenSSL, it accepts only the canonical encoding. */
export function decodeSignature(der: Buffer, size: number): Buffer | undefined {
  const numbers = readSequence(der).map(({ content }) => Buffer.concat([Buffer.alloc(size), content]).subarray(-size));
  const signature = Buffer.concat(numbers);
  return numbers.length === 2 && encodeSignature(signature).equals(der) ? signature : undefined;
}

/** Returns no members unless `der` starts with a well-formed SEQUENCE. */
function readSequence(der: Buffer): Element[] {
  const sequence = readElement(der);
  return sequence?.tag === SEQUENCE ? readElements(sequence.content) : [];
}

function readElements(der: Buffer): Element[] {
  const elements: Element[] = [];
  for (let offset = 0; offset < der.length;) {
    const element = readElement(der.subarray(offset));
    if (!element) return [];
    elements.push(element);
    offset += element.encoded.length;
  }
  return elements;
}

function readElement(der: Buffer): Element | undefined {
  // With its high bit set, the second byte counts the bytes of the length.
  const [tag = 0, second = 0] = der;
  const start = second & HIGH_BIT ? 2 + second - HIGH_BIT : 2;
  const length = second & HIGH_BIT ? der.subarray(2, start).reduce((sum, byte) => sum * 256 + byte, 0) : second;

  const end = start + length;
  return end <= der.length ? { tag, content: der.subarray(start, end), encoded: der.subarray(0, end) } : undefined;
}

function write(tag: number, ...parts: Buffer[]): Buffer {
  const content = Buffer.concat(parts);
  const digits: number[] = [];
  for (let rest = content.length; rest > 0; rest >>>= 8) digits.unshift(rest & 0xff);

  const length = content.length < HIGH_BIT ? [content.length] : [HIGH_BIT + digits.length, ...digits];
  return Buffer.concat([Buffer.from([tag, ...length]), content]);
}
