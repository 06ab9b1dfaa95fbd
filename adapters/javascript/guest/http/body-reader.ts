// Reads the body of an incoming request or response.

import type { IncomingBody, InputStream, StreamError } from "wasi:http/types@0.2.0";
import { drop, errorPayload } from "../host/bindings.ts";
import { type Closeable, openResources, Readiness } from "../host/event-loop.ts";
import type { Bytes } from "../web/bytes.ts";
import type { Source } from "../web/content.ts";

const READ_SIZE = 65536n;

export class BodyReader implements Source, Closeable {
  #body: IncomingBody;
  #stream: InputStream;
  #readiness: Readiness;
  #isOpen = true;
  /** Throws the reason why the body was closed before its end. */
  #fail: (() => never) | undefined;

  constructor(body: IncomingBody) {
    this.#body = body;
    this.#stream = body.stream();
    this.#readiness = new Readiness(this.#stream);
    openResources.add(this);
  }

  async read(): Promise<Bytes | undefined> {
    while (this.#isOpen) {
      try {
        const bytes = this.#stream.read(READ_SIZE);
        // The copy belongs to the app's realm, as `instanceof` requires.
        if (bytes.length > 0) return new Uint8Array(bytes);
      } catch (thrown) {
        const error = errorPayload<StreamError>(thrown);
        if (error.tag === "closed") this.#release();
        else this.cancel(new TypeError(`failed to read the body: ${describeStreamError(error)}`));
        break;
      }
      await this.#readiness.wait();
    }
    return this.#fail?.();
  }

  /** Makes pending and later reads fail with `reason`, unless the body has been read to its end. */
  cancel(reason?: unknown): void {
    if (!this.#isOpen) return;
    this.#fail = () => {
      throw reason ?? new TypeError("failed to read the body: it was cancelled, or belongs to an earlier request");
    };
    this.#release();
  }

  close(): void {
    this.cancel();
  }

  #release(): void {
    this.#isOpen = false;
    this.#readiness.close();
    drop(this.#stream);
    drop(this.#body);
    openResources.delete(this);
  }
}

/** Drops the error's resource. */
export function describeStreamError(error: StreamError): string {
  if (error.tag === "closed") return "closed";
  const description = error.val.toDebugString();
  drop(error.val);
  return description;
}
