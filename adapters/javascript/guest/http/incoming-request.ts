// The host's request, as the source of a `Request`.

import type { IncomingRequest } from "wasi:http/types@0.2.0";
import { drop } from "../host/bindings.ts";
import { openResources } from "../host/event-loop.ts";
import type { Content } from "../web/content.ts";
import type { Headers } from "../web/headers.ts";
import { LazyRequest } from "../web/request.ts";
import { BodyReader } from "./body-reader.ts";
import { fromFields, fromLines } from "./fields.ts";

/** Matches the targets that URL parsing might change: dot segments, and characters that it escapes. */
const NEEDS_PARSING = /[^\w/?=&%+,:.-]|\/\.|%2e/i;

/** The lines of a buffered request's head that precede its headers. */
type RequestLine = [method: string, scheme: string, authority: string, target: string];
const REQUEST_LINE_LENGTH = 4;

export class HostRequest extends LazyRequest {
  readonly method: string;
  readonly url: string;
  readonly body: Content | null;
  /** The path and query. */
  readonly target: string;
  #authority: string;
  #readHeaders: () => Headers;
  #controller: AbortController | undefined;

  constructor(line: RequestLine, readHeaders: () => Headers, openBody: () => Content) {
    super();
    // Destructuring an array takes an iterator, which is slow without a JIT.
    const { 0: method, 1: scheme, 2: authority, 3: target } = line;
    this.method = method;
    this.target = target;
    this.#authority = authority;
    this.#readHeaders = readHeaders;

    const url = `${scheme}://${authority}${target[0] === "/" ? target : "/"}`;
    this.url = NEEDS_PARSING.test(target) ? normalize(url) : url;
    this.body = method === "GET" || method === "HEAD" ? null : openBody();
  }

  headers(): Headers {
    const headers = this.#readHeaders();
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
}

/** Takes a request of `wasi:http`, and drops it when the call ends. */
export function fromIncoming(incoming: IncomingRequest): HostRequest {
  const method = incoming.method();
  const line: RequestLine = [
    method.val ?? method.tag.toUpperCase(),
    incoming.scheme()?.tag === "HTTPS" ? "https" : "http",
    incoming.authority() ?? "localhost",
    incoming.pathWithQuery() ?? "/",
  ];

  const resource = {
    close() {
      if (openResources.delete(resource)) drop(incoming);
    },
  };
  const readHeaders = () => {
    if (!openResources.has(resource)) throw new TypeError("failed to read the headers of an earlier request");
    return fromFields(incoming.headers());
  };
  const request = new HostRequest(line, readHeaders, () => new BodyReader(incoming.consume()));
  // Resources are closed in order, and a host may treat the body as a child of the request.
  openResources.add(resource);
  return request;
}

/** Takes a request of `coracle:http/buffered-handler`. */
export function fromBuffered(head: string, body: Uint8Array | undefined): HostRequest {
  return new HostRequest(
    head.split("\n", REQUEST_LINE_LENGTH) as RequestLine,
    () => fromLines(head.split("\n").slice(REQUEST_LINE_LENGTH)),
    // The copy belongs to the app's realm, as `instanceof` requires.
    () => new Uint8Array(body ?? []),
  );
}

/** An invalid host name is left for the app to reject. */
function normalize(url: string): string {
  try {
    return new URL(url).href;
  } catch {
    return url;
  }
}
