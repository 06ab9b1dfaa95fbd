// Writes the body of an outgoing request or response.

import { type ErrorCode, OutgoingBody, type OutputStream, type StreamError } from "wasi:http/types@0.2.0";
import { drop, errorPayload, freeArguments } from "../host/bindings.ts";
import { type Closeable, openResources, Readiness } from "../host/event-loop.ts";
import { type Bytes, encodeUtf8 } from "../web/bytes.ts";
import { type Content, type Source, toSource } from "../web/content.ts";
import { describeStreamError } from "./body-reader.ts";

/** A body that is ready to send. Without a `length`, the app's `Content-Length` applies, if it set one. */
export interface Payload {
  data: Bytes | Source;
  length: number | undefined;
}

export function toPayload(content: Content): Payload {
  const data = typeof content === "string" ? encodeUtf8(content) : content;
  if (data instanceof Uint8Array) return { data, length: data.length };
  return { data: toSource(data), length: data instanceof Blob ? data.size : undefined };
}

export class BodyWriter implements Closeable {
  #body: OutgoingBody;
  #stream: OutputStream;
  #readiness: Readiness | undefined;
  #isOpen = true;

  constructor(body: OutgoingBody) {
    this.#body = body;
    this.#stream = body.write();
    openResources.add(this);
  }

  /**
   * Sends the whole body, and returns whether the peer was still there to receive it. If this throws, the peer sees an
   * incomplete body. A small body takes no promise, which saves a turn of the event loop.
   */
  send(data: Bytes | Source): boolean | Promise<boolean> {
    if (!(data instanceof Uint8Array)) return this.#pump(data);

    const rest = this.#write(data);
    return rest.length === 0 ? this.#finish() : this.#pump(toSource(rest));
  }

  /** Aborts the body, unless it is complete. */
  close(): void {
    if (this.#release()) drop(this.#body);
  }

  async #pump(source: Source): Promise<boolean> {
    try {
      for (let chunk = await source.read(); chunk; chunk = await source.read()) {
        for (let rest = this.#write(chunk); rest.length > 0 && this.#isOpen; rest = this.#write(rest)) {
          this.#readiness ??= new Readiness(this.#stream);
          await this.#readiness.wait();
        }
        if (!this.#isOpen) {
          source.cancel(new DOMException("the peer closed the connection", "AbortError"));
          return false;
        }
      }
      return this.#finish();
    } catch (error) {
      this.close();
      source.cancel(error);
      throw error;
    }
  }

  /** Writes as much as the host accepts, and returns the rest. */
  #write(bytes: Bytes): Bytes {
    if (!this.#isOpen || bytes.length === 0) return bytes;
    try {
      const capacity = Number(this.#stream.checkWrite());
      if (capacity > 0) this.#stream.write(capacity < bytes.length ? bytes.subarray(0, capacity) : bytes);
      freeArguments();
      return bytes.subarray(capacity);
    } catch (thrown) {
      const error = errorPayload<StreamError>(thrown);
      const cause = describeStreamError(error);
      this.close();
      if (error.tag === "closed") return bytes;
      throw new TypeError(`failed to send the body: ${cause}`);
    }
  }

  #finish(): boolean {
    if (!this.#release()) return false;
    try {
      OutgoingBody.finish(this.#body, undefined);
      return true;
    } catch (error) {
      throw new TypeError(
        `failed to send the body: it differs from Content-Length (${errorPayload<ErrorCode>(error).tag})`,
      );
    }
  }

  /** Drops the stream, and returns whether it was open. */
  #release(): boolean {
    if (!this.#isOpen) return false;
    this.#isOpen = false;
    this.#readiness?.close();
    drop(this.#stream);
    openResources.delete(this);
    return true;
  }
}
