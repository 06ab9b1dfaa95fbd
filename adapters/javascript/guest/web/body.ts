// The part that `Request` and `Response` share.

import { type Bytes, decodeUtf8, toBytes } from "./bytes.ts";
import { type Content, isBuffered, isDisturbed, readAll, toStream, unwrap } from "./content.ts";
import { encodeFormData, parseFormData } from "./form-data.ts";
import { type Headers, headerValues } from "./headers.ts";
import { streamFrom } from "./streams.ts";

export type BodyInit = XMLHttpRequestBodyInit | ReadableStream | AsyncIterable<Uint8Array>;

/** Consumes a body. */
export let takeContent: (body: Body) => Content | null;
export let setContent: (body: Body, content: Content | null) => void;
/** Returns a second copy of the content, and leaves the body unused. */
export let cloneContent: (body: Body) => Content | null;

export abstract class Body {
  #content: Content | null = null;
  #isTaken = false;

  static {
    takeContent = (body) => body.#take();
    setContent = (body, content) => {
      body.#content = content;
    };
    cloneContent = (body) => body.#clone();
  }

  abstract get headers(): Headers;

  get body(): ReadableStream | null {
    if (this.#content === null) return null;

    const stream = toStream(this.#content);
    if (this.#isTaken && !stream.locked) stream.getReader();
    this.#content = stream;
    return stream;
  }

  get bodyUsed(): boolean {
    return this.#isTaken || (this.#content instanceof ReadableStream && isDisturbed(this.#content));
  }

  async bytes(): Promise<Bytes> {
    return readAll(this.#take() ?? "");
  }

  async arrayBuffer(): Promise<ArrayBuffer> {
    return (await this.bytes()).buffer;
  }

  async text(): Promise<string> {
    const content = this.#take() ?? "";
    return typeof content === "string" ? content : decodeUtf8(await readAll(content));
  }

  async json(): Promise<unknown> {
    return JSON.parse(await this.text());
  }

  async blob(): Promise<Blob> {
    return new Blob([await this.bytes()], { type: this.headers.get("content-type") ?? "" });
  }

  async formData(): Promise<FormData> {
    return parseFormData(await this.bytes(), this.headers.get("content-type") ?? "");
  }

  #take(): Content | null {
    const content = this.#content;
    if (content === null) return null;
    if (this.#isTaken || (content instanceof ReadableStream && (content.locked || isDisturbed(content)))) {
      throw new TypeError("the body has already been used; call clone() first to read it twice");
    }

    this.#isTaken = true;
    return typeof content === "string" ? content : unwrap(content);
  }

  #clone(): Content | null {
    const content = this.#take();
    if (content === null) return null;

    const [kept, copy] = isBuffered(content) ? [content, content] : toStream(content).tee();
    this.#content = kept;
    this.#isTaken = false;
    return copy;
  }
}

/** Converts a constructor's body, and sets the `Content-Type` that it implies unless there is one. */
export function extractContent(init: BodyInit, headers: Headers): Content {
  if (typeof init === "string") return withType(init, headers, "text/plain;charset=UTF-8");
  if (init instanceof ReadableStream) {
    if (init.locked || isDisturbed(init)) throw new TypeError("the body's stream has already been used");
    return init;
  }
  if (ArrayBuffer.isView(init) || init instanceof ArrayBuffer) return toBytes(init).slice();
  if (init instanceof Blob) return withType(init, headers, init.type);
  if (init instanceof URLSearchParams) {
    return withType(init.toString(), headers, "application/x-www-form-urlencoded;charset=UTF-8");
  }
  if (init instanceof FormData) {
    const boundary = `----${crypto.randomUUID()}`;
    return withType(encodeFormData(init, boundary), headers, `multipart/form-data; boundary=${boundary}`);
  }
  if (typeof init === "object" && Symbol.asyncIterator in init) return streamFrom(init);
  return extractContent(String(init), headers);
}

function withType(content: Content, headers: Headers, type: string): Content {
  const values = headerValues(headers);
  if (type && !values.has("content-type")) values.set("content-type", [type]);
  return content;
}
