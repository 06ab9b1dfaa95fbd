// `Response`.

import { STATUS_CODES } from "unenv/node/internal/http/constants";
import { Body, type BodyInit, cloneContent, extractContent, setContent } from "./body.ts";
import { Headers, type HeadersInit, headerValues } from "./headers.ts";

export interface ResponseInit {
  status?: number;
  statusText?: string;
  headers?: HeadersInit;
}

export const NULL_BODY_STATUSES = [204, 205, 304];
export const REDIRECT_STATUSES = [301, 302, 303, 307, 308];

/** Records where `fetch` got a response. */
export let setOrigin: (response: Response, url: string, redirected: boolean) => void;

export class Response extends Body {
  #status = 200;
  #statusText: string | undefined;
  #headers: Headers;
  #origin: { url: string; redirected: boolean } | undefined;

  static {
    setOrigin = (response, url, redirected) => {
      response.#origin = { url, redirected };
    };
  }

  constructor(body?: BodyInit | null, init?: ResponseInit | null) {
    super();
    this.#headers = new Headers(init?.headers);
    if (init) {
      this.#status = Math.trunc(init.status ?? 200);
      this.#statusText = init.statusText;
      if (this.#status === 101) throw new RangeError("WebSocket upgrades are not supported in an HTTP component");
      if (!(this.#status >= 200 && this.#status <= 599)) throw new RangeError(`invalid status ${init.status}`);
    }

    if (body === undefined || body === null) return;
    // The standard throws here, but apps for Bun and Hono's Node.js server return `c.json({}, 204)` after a write.
    if (this.#status !== 200 && NULL_BODY_STATUSES.includes(this.#status)) return;
    setContent(this, extractContent(body, this.#headers));
  }

  static json(data: unknown, init?: ResponseInit): Response {
    const text = JSON.stringify(data);
    if (text === undefined) throw new TypeError(`failed to create a response: ${typeof data} is not valid JSON`);

    const response = new Response(null, init);
    const values = headerValues(response.#headers);
    if (!values.has("content-type")) values.set("content-type", ["application/json"]);
    if (!NULL_BODY_STATUSES.includes(response.#status)) setContent(response, text);
    return response;
  }

  static redirect(url: string | URL, status = 302): Response {
    if (!REDIRECT_STATUSES.includes(Number(status))) throw new RangeError(`invalid redirect status ${status}`);
    const target = String(url);
    return new Response(null, { status, headers: { location: URL.canParse(target) ? new URL(target).href : target } });
  }

  static error(): Response {
    const response = new Response();
    response.#status = 0;
    return response;
  }

  get status(): number {
    return this.#status;
  }

  /** As in Workers, the default is the status's usual phrase. WASI does not pass on the one that a server has sent. */
  get statusText(): string {
    return this.#statusText ?? Reflect.get(STATUS_CODES, this.#status) ?? "";
  }

  get ok(): boolean {
    return this.#status >= 200 && this.#status < 300;
  }

  get headers(): Headers {
    return this.#headers;
  }

  get type(): ResponseType {
    return this.#status === 0 ? "error" : "default";
  }

  get url(): string {
    return this.#origin?.url ?? "";
  }

  get redirected(): boolean {
    return this.#origin?.redirected ?? false;
  }

  get [Symbol.toStringTag](): string {
    return "Response";
  }

  clone(): Response {
    const copy = new Response(null, { statusText: this.#statusText, headers: this.#headers });
    copy.#status = this.#status;
    copy.#origin = this.#origin;
    setContent(copy, cloneContent(this));
    return copy;
  }
}
