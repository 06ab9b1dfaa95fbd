// Hono's `serveStatic`, which reads the app's static files through the assets binding.

import { env } from "coracle:env";
import { posix } from "node:path";

interface Context {
  finalized: boolean;
  req: { path: string; raw: Request };
  newResponse(body: ReadableStream | null, init: ResponseInit): Response;
}

interface Options {
  root?: string;
  path?: string;
  index?: string;
  mimes?: Record<string, string>;
  rewriteRequestPath?(path: string, context: Context): string;
  onFound?(path: string, context: Context): unknown;
  onNotFound?(path: string, context: Context): unknown;
}

const FORWARDED_HEADERS = ["if-none-match", "if-range", "range"];

export function serveStatic(options: Options = {}) {
  const directory = posix.join("/app", __assets.directory, "/");
  const root = posix.resolve("/app", options.root ?? ".");
  const target = options.path ? posix.join(options.root ? root : "/app", options.path.replace(/^\/app\//, "")) : root;
  if (!`${target}/`.startsWith(directory) && !directory.startsWith(`${target}/`)) {
    throw new Error(`serveStatic cannot read ${target}: only the files in ${__assets.directory} are deployed`);
  }

  return async (context: Context, next: () => Promise<void>) => {
    const { method } = context.req.raw;
    if (context.finalized || (method !== "GET" && method !== "HEAD")) return next();

    const requested = options.rewriteRequestPath?.(context.req.path, context) ?? context.req.path;
    let file = options.path ? target : posix.join(root, posix.join("/", requested));
    // A path without an extension would get the site's fallback, and hide the app's later routes.
    if (!posix.extname(file)) file = posix.join(file, options.index ?? "index.html");

    const path = posix.relative("/app", file);
    const response = file.startsWith(directory) && (await fetchAsset(file.slice(directory.length), context.req.raw));
    if (!response) {
      await options.onNotFound?.(path, context);
      return next();
    }

    const headers = new Headers(response.headers);
    const type = options.mimes?.[posix.extname(file).slice(1)];
    if (type) headers.set("content-type", type);
    if (options.onFound) {
      // The callback usually sets its own caching policy.
      headers.delete("cache-control");
      await options.onFound(path, context);
    }
    return context.newResponse(response.body, { status: response.status, headers });
  };
}

async function fetchAsset(path: string, request: Request): Promise<Response | undefined> {
  const assets = env[__assets.binding] as { fetch(request: Request): Promise<Response> };
  const url = new URL(`/${path.split("/").map(encodeURIComponent).join("/")}`, request.url);
  const headers = [...request.headers].filter(([name]) => FORWARDED_HEADERS.includes(name));

  const response = await assets.fetch(new Request(url, { method: request.method, headers, redirect: "manual" }));
  if (response.status !== 404 && response.status !== 301) return response;
  await response.body?.cancel();
  return undefined;
}
