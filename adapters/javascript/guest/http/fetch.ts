// `fetch`: redirects and content codings, which the host leaves to the guest.

import { awaitBeforeEnd } from "../context.ts";
import { rawStack } from "../loader.ts";
import { setContent, takeContent } from "../web/body.ts";
import { type Content, isBuffered, toStream } from "../web/content.ts";
import { Request, type RequestInit } from "../web/request.ts";
import { NULL_BODY_STATUSES, REDIRECT_STATUSES, Response, setOrigin } from "../web/response.ts";
import { type ClientRequest, type ClientResponse, send } from "./client.ts";
import { parseDataUrl } from "./data-url.ts";

const MAX_REDIRECTS = 20;
const BODY_HEADERS = ["content-encoding", "content-language", "content-length", "content-location", "content-type"];
const CREDENTIAL_HEADERS = ["authorization", "cookie"];

export function fetch(input: Request | URL | string, init?: RequestInit): Promise<Response> {
  // An async function's caller is not in its stack after the first `await`.
  const caller = new Error();
  const response = follow(input, init).catch((error) => {
    if (error instanceof TypeError) error.stack = rawStack(caller);
    throw error;
  });
  // A request that the app does not await is still sent.
  awaitBeforeEnd(response);
  return response;
}

async function follow(input: Request | URL | string, init?: RequestInit): Promise<Response> {
  const original = new Request(input, init);
  const { method, headers, signal, redirect } = original;
  let request: ClientRequest = { method, url: new URL(original.url), headers, content: takeContent(original), signal };
  if (request.url.protocol === "data:") return dataResponse(request);

  if (!headers.has("accept")) headers.set("accept", "*/*");
  if (!headers.has("user-agent")) headers.set("user-agent", "Coracle");
  // A proxy forwards the browser's list, but the engine decodes only these.
  if (/br|zstd|\*/.test(headers.get("accept-encoding") ?? "")) headers.set("accept-encoding", "gzip, deflate");

  for (let redirects = 0; ; redirects++) {
    const { protocol, origin } = request.url;
    if (protocol !== "http:" && protocol !== "https:") throw new TypeError(`failed to fetch a ${protocol} URL`);

    const response = await send(request);
    const location = REDIRECT_STATUSES.includes(response.status) ? response.headers.get("location") : null;
    if (location === null || redirect === "manual") return toResponse(request, response, redirects > 0);

    response.body.cancel();
    if (redirect === "error") throw new TypeError(`failed to fetch ${origin}: unexpected redirect`);
    if (redirects === MAX_REDIRECTS) throw new TypeError(`failed to fetch ${origin}: too many redirects`);
    request = redirected(request, response.status, new URL(location, request.url.href));
  }
}

function dataResponse({ method, url, signal }: ClientRequest): Response {
  signal.throwIfAborted();
  const href = url.href.replace(/#.*/, "");
  const { type, bytes } = parseDataUrl(href);

  const response = new Response(method === "HEAD" ? null : bytes, { headers: { "content-type": type } });
  setOrigin(response, href, false);
  return response;
}

function redirected(request: ClientRequest, status: number, url: URL): ClientRequest {
  const { method, headers, content } = request;
  if (url.origin !== request.url.origin) for (const name of CREDENTIAL_HEADERS) headers.delete(name);

  if (status === 303 ? method !== "HEAD" : status < 303 && method === "POST") {
    for (const name of BODY_HEADERS) headers.delete(name);
    return { ...request, url, method: "GET", content: null };
  }
  if (content !== null && !isBuffered(content)) {
    throw new TypeError(`failed to fetch ${request.url.origin}: a streamed body cannot follow a redirect`);
  }
  return { ...request, url };
}

function toResponse(
  request: ClientRequest,
  { status, headers, body }: ClientResponse,
  isRedirected: boolean,
): Response {
  let content: Content | null = body;
  const coding = headers.get("content-encoding")?.toLowerCase();
  if (request.method === "HEAD" || NULL_BODY_STATUSES.includes(status)) {
    body.cancel();
    content = null;
  } else if (coding === "gzip" || coding === "deflate") {
    content = toStream(body).pipeThrough(new DecompressionStream(coding));
    // The headers describe the decoded body, so that the app can forward the response.
    headers.delete("content-encoding");
    headers.delete("content-length");
  }

  const response = new Response(null, { status, headers });
  setContent(response, content);
  setOrigin(response, request.url.href.replace(/#.*/, ""), isRedirected);
  return response;
}
