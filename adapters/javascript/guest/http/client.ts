// One request through `wasi:http`.

import { handle } from "wasi:http/outgoing-handler@0.2.0";
import { type ErrorCode, type FutureIncomingResponse, OutgoingRequest } from "wasi:http/types@0.2.0";
import { drop, errorPayload } from "../host/bindings.ts";
import { type Closeable, openResources, Readiness } from "../host/event-loop.ts";
import type { Content, Source } from "../web/content.ts";
import type { Headers } from "../web/headers.ts";
import { BodyReader } from "./body-reader.ts";
import { BodyWriter, toPayload } from "./body-writer.ts";
import { fromFields, toFields } from "./fields.ts";

export interface ClientRequest {
  method: string;
  url: URL;
  headers: Headers;
  content: Content | null;
  signal: AbortSignal;
}

export interface ClientResponse {
  status: number;
  headers: Headers;
  body: Source;
}

const STANDARD_METHODS = ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"];
const METHODS_WITH_BODY = ["POST", "PUT", "PATCH"];

export async function send({ method, url, headers, content, signal }: ClientRequest): Promise<ClientResponse> {
  signal.throwIfAborted();
  const payload = content === null ? undefined : toPayload(content);
  const emptyLength = METHODS_WITH_BODY.includes(method) ? 0 : null;

  const request = new OutgoingRequest(toFields(headers, payload ? payload.length : emptyLength));
  try {
    request.setMethod(
      STANDARD_METHODS.includes(method) ? { tag: method.toLowerCase() } : { tag: "other", val: method },
    );
    request.setScheme({ tag: url.protocol === "https:" ? "HTTPS" : "HTTP" });
    request.setAuthority(url.host);
    request.setPathWithQuery(url.pathname + url.search);
  } catch {
    drop(request);
    throw new TypeError(`failed to fetch ${url.origin}: invalid URL`);
  }

  const writer = payload && new BodyWriter(request.body());
  let exchange: Exchange;
  try {
    exchange = new Exchange(handle(request, undefined), url);
  } catch (error) {
    writer?.close();
    throw networkError(url, errorPayload(error));
  }

  signal.addEventListener("abort", () => {
    writer?.close();
    exchange.abort(signal.reason);
  });
  // A server may respond before it has read the body, so the upload is concurrent.
  if (writer) (async () => writer.send(payload.data))().catch((error) => exchange.abort(error));
  return exchange.response();
}

class Exchange implements Closeable {
  #future: FutureIncomingResponse | undefined;
  #readiness: Readiness;
  #url: URL;
  #body: BodyReader | undefined;
  #abortReason: unknown;

  constructor(future: FutureIncomingResponse, url: URL) {
    this.#future = future;
    this.#readiness = new Readiness(future);
    this.#url = url;
    openResources.add(this);
  }

  async response(): Promise<ClientResponse> {
    await this.#readiness.wait();
    const result = this.#future?.get();
    this.close();
    if (result?.tag !== "ok") throw this.#abortReason;
    if (result.val.tag === "err") throw networkError(this.#url, result.val.val);

    const response = result.val.val;
    const status = response.status();
    const headers = fromFields(response.headers());
    this.#body = new BodyReader(response.consume());
    drop(response);
    return { status, headers, body: this.#body };
  }

  abort(reason: unknown): void {
    this.#abortReason = reason;
    this.#body?.cancel(reason);
    this.close();
  }

  close(): void {
    if (!this.#future) return;
    this.#readiness.close();
    drop(this.#future);
    this.#future = undefined;
    openResources.delete(this);
  }
}

/** Names only the origin, because paths and queries often hold credentials. */
function networkError(url: URL, { tag, val }: ErrorCode): TypeError {
  const detail = typeof val === "string" ? `: ${val}` : "";
  return new TypeError(`failed to fetch ${url.origin}: ${tag.replaceAll("-", " ")}${detail}`);
}
