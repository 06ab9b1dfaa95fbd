// `data:` URLs, as the Fetch standard processes them.

import type { Bytes } from "../web/bytes.ts";

const BASE64_SUFFIX = /; *base64$/i;
const DEFAULT_TYPE = "text/plain;charset=US-ASCII";

/** `url` is serialised, and so is ASCII, and has no fragment. */
export function parseDataUrl(url: string): { type: string; bytes: Bytes } {
  const comma = url.indexOf(",");
  if (comma < 0) throw new TypeError("failed to fetch a data: URL: it has no comma");

  const header = url.slice("data:".length, comma).trim();
  const type = header.replace(BASE64_SUFFIX, "").replace(/^;/, "text/plain;");
  // One character per byte.
  const body = url.slice(comma + 1).replace(/%[\da-f]{2}/gi, unescape);
  return {
    type: /^[^\s/;]+\/[^\s/;]/.test(type) ? type : DEFAULT_TYPE,
    bytes: BASE64_SUFFIX.test(header) ? decodeBase64(body) : Uint8Array.from(body, (byte) => byte.charCodeAt(0)),
  };
}

function decodeBase64(text: string): Bytes {
  try {
    return Uint8Array.fromBase64(text);
  } catch {
    throw new TypeError("failed to fetch a data: URL: its base64 is invalid");
  }
}
