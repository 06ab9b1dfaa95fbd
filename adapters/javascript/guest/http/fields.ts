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
  const lines: string[] = [];
  for (const entry of fields.entries()) lines.push(entry[0], decodeUtf8(entry[1]));
  drop(fields);
  return fromLines(lines);
}

/** `lines` alternate between a name and its value. */
export function fromLines(lines: string[]): Headers {
  const headers = new Headers();
  const values = headerValues(headers);
  for (let index = 0; index < lines.length; index += 2) {
    addHeader(values, lines[index] as string, lines[index + 1] as string);
  }
  return headers;
}

/**
 * Returns the name and the value of each header to send, in one flat list.
 * `length` replaces the `Content-Length` of the headers. `null` removes it, and `undefined` keeps it.
 */
export function toLines(headers: Headers, length: number | null | undefined): string[] {
  const lines: string[] = [];
  headerValues(headers).forEach((values, name) => {
    if (FORBIDDEN.has(name) || (length !== undefined && name === "content-length")) return;
    for (let index = 0; index < values.length; index++) lines.push(name, values[index] as string);
  });
  if (typeof length === "number") lines.push("content-length", `${length}`);
  return lines;
}

/** See `toLines` for `length`. */
export function toFields(headers: Headers, length: number | null | undefined): Fields {
  const lines = toLines(headers, length);
  const entries: [string, Uint8Array][] = [];
  for (let index = 0; index < lines.length; index += 2) {
    entries.push([lines[index] as string, encodeUtf8(lines[index + 1] as string)]);
  }

  try {
    return Fields.fromList(entries);
  } catch (error) {
    throw new TypeError(`failed to send the headers: ${errorPayload<{ tag: string }>(error).tag}`);
  }
}
