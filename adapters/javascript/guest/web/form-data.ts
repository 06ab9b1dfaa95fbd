// Form encodings: `multipart/form-data` (RFC 7578) and `application/x-www-form-urlencoded`.

import { type Bytes, decodeUtf8 } from "./bytes.ts";

export function encodeFormData(form: FormData, boundary: string): Blob {
  const quote = (name: string) => `"${name.replace(/["\r\n]/g, encodeURIComponent)}"`;

  const parts: BlobPart[] = [];
  for (const [name, value] of form) {
    parts.push(`--${boundary}\r\nContent-Disposition: form-data; name=${quote(name)}`);
    if (typeof value === "string") {
      parts.push("\r\n\r\n", value.replace(/\r\n?|\n/g, "\r\n"), "\r\n");
    } else {
      const type = value.type || "application/octet-stream";
      parts.push(`; filename=${quote(value.name)}\r\nContent-Type: ${type}\r\n\r\n`, value, "\r\n");
    }
  }
  return new Blob([...parts, `--${boundary}--\r\n`]);
}

export function parseFormData(bytes: Bytes, contentType: string): FormData {
  const form = new FormData();
  if (/^application\/x-www-form-urlencoded\b/i.test(contentType)) {
    for (const [name, value] of new URLSearchParams(decodeUtf8(bytes))) form.append(name, value);
    return form;
  }

  const boundary = /^multipart\/form-data\b/i.test(contentType) && parameter(contentType, "boundary");
  if (!boundary) throw invalid(`the Content-Type ${JSON.stringify(contentType)} is not that of a form`);

  // One character per byte gives the same offsets, and searching a string is native code.
  const text = new TextDecoder("latin1").decode(bytes);
  const delimiter = `\r\n--${boundary}`;
  const first = text.indexOf(`--${boundary}`);
  if (first < 0) throw invalid("the body lacks its boundary");

  for (let start = first + delimiter.length - 2; !text.startsWith("--", start);) {
    const headersEnd = text.indexOf("\r\n\r\n", start);
    const end = text.indexOf(delimiter, start);
    if (headersEnd < 0 || end < headersEnd) throw invalid("a part is incomplete");

    appendPart(form, decodeUtf8(bytes.subarray(start, headersEnd)), bytes.subarray(headersEnd + 4, end));
    start = end + delimiter.length;
  }
  return form;
}

function appendPart(form: FormData, headers: string, content: Bytes): void {
  const disposition = /^content-disposition:(.*)$/im.exec(headers)?.[1] ?? "";
  const name = parameter(disposition, "name");
  if (name === undefined) throw invalid("a part has no name");

  const filename = parameter(disposition, "filename");
  const type = /^content-type:(.*)$/im.exec(headers)?.[1]?.trim() ?? "text/plain";
  if (filename === undefined) form.append(name, decodeUtf8(content));
  else form.append(name, new File([content], filename, { type }));
}

function parameter(header: string, name: string): string | undefined {
  for (const [, key, quoted, token] of header.matchAll(/;\s*([^\s=;]+)=(?:"([^"]*)"|([^\s;]*))/g)) {
    if (key?.toLowerCase() === name) return (quoted ?? token)?.replace(/%22|%0D|%0A/g, decodeURIComponent);
  }
  return undefined;
}

function invalid(cause: string): TypeError {
  return new TypeError(`failed to parse form data: ${cause}`);
}
