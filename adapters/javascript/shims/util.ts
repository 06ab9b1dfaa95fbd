// `node:util`: the `util` package, which predates the text codecs.

import util from "util/";

export const { callbackify, debuglog, deprecate, format, inherits, inspect, promisify, types } = util;
export const { TextDecoder, TextEncoder } = globalThis;
export default { ...util, TextDecoder, TextEncoder };
