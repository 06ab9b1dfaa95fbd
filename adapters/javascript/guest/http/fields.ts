// Converts between `Headers` and the host's fields.

import { Fields } from "wasi:http/types@0.2.0";
import { drop, errorPayload } from "../host/bindings.ts";
import { decodeUtf8, encodeUtf8 } from "../web/bytes.ts";
import { addHeader, Headers, headerValues } from "../web/headers.ts";

/** The host rejects these, and sets them itself where they apply. */
const FORBIDDEN = new Set([
  "connection",
  "host",
  "http2-settings",
  "keep-alive",
  "proxy-authenticate",
  "proxy-authorization",
  "proxy-connection",
  "transfer-encoding",
  "upgrade",
]);

/** Drops `fields`. */
export function fromFields(fields: Fields): Headers {
  const headers = new Headers();
  const values = headerValues(headers);
  for (const entry of fields.entries()) addHeader(values, entry[0], decodeUtf8(entry[1]));
  drop(fields);
  return headers;
}

/** `length` replaces the `Content-Length` of the headers. `null` removes it, and `undefined` keeps it. */
export function toFields(headers: Headers, length: number | null | undefined): Fields {
  const entries: [string, Uint8Array][] = [];
  headerValues(headers).forEach((values, name) => {
    if (FORBIDDEN.has(name) || (length !== undefined && name === "content-length")) return;
    for (const value of values) entries.push([name, encodeUtf8(value)]);
  });
  if (typeof length === "number") entries.push(["content-length", encodeUtf8(`${length}`)]);

  try {
    return Fields.fromList(entries);
  } catch (error) {
    throw new TypeError(`failed to send the headers: ${errorPayload<{ tag: string }>(error).tag}`);
  }
}
