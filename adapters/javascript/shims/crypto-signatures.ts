// The signatures of `node:crypto`.

import type { Key, Scheme } from "coracle:crypto/operations@0.1.0";
import { type Callback, type Data, HOST_DIGESTS, hostDigest, runJob, toBytes } from "coracle:crypto-data";
import { decodeSignature, encodeSignature } from "coracle:crypto-der";
import { keyOperations } from "coracle:crypto-host";
import { type KeyInput, readKey } from "coracle:crypto-keys";
import { Buffer } from "node:buffer";
import type { SigningOptions } from "node:crypto";
import { RSA_PKCS1_PADDING, RSA_PKCS1_PSS_PADDING, RSA_PSS_SALTLEN_DIGEST } from "unenv/node/internal/crypto/constants";

type Algorithm = string | null | undefined;

export function sign(algorithm: Algorithm, data: Data, input: KeyInput, done?: Callback<Buffer>): Buffer | undefined {
  const key = readKey(input, "private");
  const scheme = schemeOf(algorithm, key, input as SigningOptions);
  const job = () => {
    const signature = Buffer.from(keyOperations().sign(scheme, key, toBytes(data)));
    return usesDer(scheme, input as SigningOptions) ? encodeSignature(signature) : signature;
  };
  return done ? runJob(job, done) : job();
}

export function verify(algorithm: Algorithm, data: Data, input: KeyInput, signature: Data, done?: Callback<boolean>) {
  const key = readKey(input, "public");
  const scheme = schemeOf(algorithm, key, input as SigningOptions);
  const job = () => {
    let claimed: Buffer | undefined = Buffer.from(toBytes(signature));
    if (key.tag === "curve" && usesDer(scheme, input as SigningOptions)) {
      // The point has a prefix and two coordinates, each as long as a number of the signature.
      claimed = decodeSignature(claimed, (key.val.point.length - 1) / 2);
    }
    return claimed !== undefined && keyOperations().verify(scheme, key, toBytes(data), claimed);
  };
  return done ? runJob(job, done) : job();
}

export function createSign(algorithm: string): SignedMessage {
  return new SignedMessage(hostDigest(algorithm));
}

export const createVerify = createSign;

/** `Sign` and `Verify`. It buffers the message, because the host hashes and signs in one call. */
class SignedMessage {
  readonly #algorithm: string;
  readonly #chunks: Buffer[] = [];

  constructor(algorithm: string) {
    this.#algorithm = algorithm;
  }

  update(data: Data, encoding?: BufferEncoding): this {
    this.#chunks.push(Buffer.from(toBytes(data, encoding)));
    return this;
  }

  write(data: Data, encoding?: BufferEncoding): boolean {
    this.update(data, encoding);
    return true;
  }

  end(data: Data = "", encoding?: BufferEncoding): this {
    return this.update(data, encoding);
  }

  sign(key: KeyInput, encoding?: BufferEncoding | "buffer"): Buffer | string {
    const signature = sign(this.#algorithm, Buffer.concat(this.#chunks), key) as Buffer;
    return encoding && encoding !== "buffer" ? signature.toString(encoding) : signature;
  }

  verify(key: KeyInput, signature: Data, encoding?: BufferEncoding): boolean {
    return verify(this.#algorithm, Buffer.concat(this.#chunks), key, toBytes(signature, encoding)) as boolean;
  }
}

function schemeOf(algorithm: Algorithm, key: Key, { padding = RSA_PKCS1_PADDING, saltLength }: SigningOptions): Scheme {
  if (key.tag === "curve" && key.val.curve === "ed25519") {
    if (algorithm) throw new Error(`Ed25519 has its own digest: pass null instead of ${algorithm}`);
    return { tag: "ed25519" };
  }

  const hash = hostDigest(algorithm ?? "sha256");
  if (key.tag === "curve") return { tag: "ecdsa", val: hash };
  if (padding === RSA_PKCS1_PADDING) return { tag: "rsa-pkcs1", val: hash };
  if (padding !== RSA_PKCS1_PSS_PADDING) throw new Error(`RSA signatures do not support the padding ${padding}`);
  if (saltLength === RSA_PSS_SALTLEN_DIGEST || saltLength === HOST_DIGESTS[hash]) return { tag: "rsa-pss", val: hash };
  throw new Error("RSA-PSS supports only the digest's size as its saltLength: set it to RSA_PSS_SALTLEN_DIGEST");
}

function usesDer(scheme: Scheme, { dsaEncoding = "der" }: SigningOptions): boolean {
  if (dsaEncoding !== "der" && dsaEncoding !== "ieee-p1363") throw new TypeError(`invalid dsaEncoding: ${dsaEncoding}`);
  return scheme.tag === "ecdsa" && dsaEncoding === "der";
}
