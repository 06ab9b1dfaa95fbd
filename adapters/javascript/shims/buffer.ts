// `node:buffer`: the `buffer` package, with the encoding `base64url`. Its base64 decoder accepts both alphabets.

import { Buffer } from "buffer/";

type Method = (this: unknown, ...parameters: unknown[]) => unknown;

/** Replaces `base64url` with `base64` in the parameters of a method, except in the first, which is data. */
function acceptBase64Url(target: object, name: string): void {
  const method: Method = Reflect.get(target, name);
  const wrapper: Method = function (data, ...rest) {
    return method.call(this, data, ...rest.map((parameter) => (parameter === "base64url" ? "base64" : parameter)));
  };
  Reflect.set(target, name, wrapper);
}

acceptBase64Url(Buffer, "from");
acceptBase64Url(Buffer, "byteLength");
acceptBase64Url(Buffer.prototype, "write");

const { isEncoding } = Buffer;
Buffer.isEncoding = (encoding) => encoding === "base64url" || isEncoding(encoding);

const encode = Buffer.prototype.toString;
Buffer.prototype.toString = function (encoding, start, end) {
  if (encoding !== "base64url") return encode.call(this, encoding, start, end);
  return encode.call(this, "base64", start, end).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
};

export const { atob, Blob, btoa, File } = globalThis;
export const kMaxLength = 2 ** 31 - 1;
/** Deprecated, but the dependencies of `jsonwebtoken` use it when they load. */
export const SlowBuffer = Buffer;
export const constants = { MAX_LENGTH: kMaxLength };
export { Buffer };
export default { atob, Blob, btoa, Buffer, constants, File, kMaxLength, SlowBuffer };
