// The host's request, as the source of a `Request`.

import type { IncomingRequest } from "wasi:http/types@0.2.0";
import { drop } from "../host/bindings.ts";
import type { Source } from "../web/content.ts";
import type { Headers } from "../web/headers.ts";
import { LazyRequest } from "../web/request.ts";
import { BodyReader } from "./body-reader.ts";
import { fromFields } from "./fields.ts";

/** Matches the targets that URL parsing might change: dot segments, and characters that it escapes. */
const NEEDS_PARSING = /[^\w/?=&%+,:.-]|\/\.|%2e/i;

export class HostRequest extends LazyRequest {
  readonly method: string;
  readonly url: string;
  readonly body: Source | null;
  /** The path and query. */
  readonly target: string;
  #authority: string;
  #request: IncomingRequest | undefined;
  #controller: AbortController | undefined;

  constructor(request: IncomingRequest) {
    super();
    const method = request.method();
    this.method = method.val ?? method.tag.toUpperCase();
    this.target = request.pathWithQuery() ?? "/";
    this.#authority = request.authority() ?? "localhost";
    this.#request = request;

    const scheme = request.scheme()?.tag === "HTTPS" ? "https" : "http";
    const url = `${scheme}://${this.#authority}${this.target[0] === "/" ? this.target : "/"}`;
    this.url = NEEDS_PARSING.test(this.target) ? normalize(url) : url;
    this.body = this.method === "GET" || this.method === "HEAD" ? null : new BodyReader(request.consume());
  }

  headers(): Headers {
    if (!this.#request) throw new TypeError("failed to read the headers of an earlier request");
    const headers = fromFields(this.#request.headers());
    headers.set("host", this.#authority);
    return headers;
  }

  signal(): AbortSignal {
    this.#controller ??= new AbortController();
    return this.#controller.signal;
  }

  /** Signals that the client has disconnected. */
  abort(): void {
    this.#controller ??= new AbortController();
    this.#controller.abort();
  }

  close(): void {
    if (this.#request) drop(this.#request);
    this.#request = undefined;
  }
}

/** An invalid host name is left for the app to reject. */
function normalize(url: string): string {
  try {
    return new URL(url).href;
  } catch {
    return url;
  }
}
