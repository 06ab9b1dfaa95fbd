// `Request`.

import { Body, type BodyInit, cloneContent, extractContent, setContent, takeContent } from "./body.ts";
import type { Content } from "./content.ts";
import { Headers, type HeadersInit } from "./headers.ts";

export interface RequestInit {
  method?: string;
  headers?: HeadersInit;
  body?: BodyInit | null;
  redirect?: RequestRedirect;
  signal?: AbortSignal | null;
}

/** A request from the host. Its headers and signal are costly, and many handlers use neither. */
export abstract class LazyRequest {
  abstract readonly method: string;
  abstract readonly url: string;
  abstract readonly body: Content | null;
  abstract headers(): Headers;
  abstract signal(): AbortSignal;
}

const NORMALIZED_METHODS = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS"];
const REDIRECT_MODES = ["follow", "manual", "error"];

export class Request extends Body {
  #method: string;
  #url: string;
  #redirect: RequestRedirect;
  #headers: Headers | undefined;
  #signal: AbortSignal | undefined;
  #lazy: LazyRequest | undefined;

  constructor(input: Request | URL | string | LazyRequest, init?: RequestInit | null) {
    super();
    if (input instanceof LazyRequest) {
      this.#method = input.method;
      this.#url = input.url;
      // As in Workers, so that a proxy's `fetch(request)` passes redirects on to its client.
      this.#redirect = "manual";
      this.#lazy = input;
      setContent(this, input.body);
      return;
    }

    const base = input instanceof Request ? input : undefined;
    this.#url = base?.url ?? parseUrl(String(input));
    this.#method = normalizeMethod(init?.method ?? base?.method ?? "GET");
    this.#redirect = init?.redirect ?? base?.redirect ?? "follow";
    this.#headers = new Headers(init?.headers ?? base?.headers);
    this.#signal = init?.signal === undefined ? base?.signal : (init.signal ?? undefined);
    if (!REDIRECT_MODES.includes(this.#redirect)) throw new TypeError(`invalid redirect mode ${this.#redirect}`);

    const body = init?.body ?? undefined;
    if (this.#method === "GET" || this.#method === "HEAD") {
      if (body !== undefined) throw new TypeError(`a ${this.#method} request cannot have a body`);
    } else if (body !== undefined) {
      setContent(this, extractContent(body, this.#headers));
      // The length of another request's body no longer applies.
      if (base && !init?.headers) this.#headers.delete("content-length");
    } else if (base) {
      setContent(this, takeContent(base));
    }
  }

  get method(): string {
    return this.#method;
  }

  get url(): string {
    return this.#url;
  }

  get redirect(): RequestRedirect {
    return this.#redirect;
  }

  get headers(): Headers {
    this.#headers ??= (this.#lazy as LazyRequest).headers();
    return this.#headers;
  }

  get signal(): AbortSignal {
    this.#signal ??= this.#lazy?.signal() ?? new AbortController().signal;
    return this.#signal;
  }

  get [Symbol.toStringTag](): string {
    return "Request";
  }

  clone(): Request {
    const { method, headers, redirect, signal } = this;
    const copy = new Request(this.#url, { method, headers, redirect, signal });
    setContent(copy, cloneContent(this));
    return copy;
  }
}

function parseUrl(url: string): string {
  try {
    return new URL(url).href;
  } catch {
    throw new TypeError(`invalid URL ${JSON.stringify(url)}`);
  }
}

function normalizeMethod(method: string): string {
  const upperCase = String(method).toUpperCase();
  if (NORMALIZED_METHODS.includes(upperCase)) return upperCase;
  if (!/^[!#$%&'*+.^_`|~\w-]+$/.test(method)) throw new TypeError(`invalid method ${JSON.stringify(method)}`);
  return method;
}
