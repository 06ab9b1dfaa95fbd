// `node:util`: the `util` package, which predates the text codecs.

import util from "util/";

export const { callbackify, debuglog, deprecate, format, inherits, inspect, promisify, types } = util;
export const { TextDecoder, TextEncoder } = globalThis;

/** unenv's compares JSON, and so takes any two sets for equal. */
export function isDeepStrictEqual(): never {
  throw new Error("util.isDeepStrictEqual is not available as Wasm: use a package such as fast-deep-equal");
}

export default { ...util, TextDecoder, TextEncoder };
