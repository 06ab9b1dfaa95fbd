// The `env` argument of handlers: environment variables and bindings.

import { getEnvironment } from "wasi:cli/environment@0.2.0";
import type { Binding } from "./app-layout.ts";
import { D1Database } from "./d1.ts";
import { fetch } from "./http/fetch.ts";
import { KVNamespace } from "./kv.ts";
import { Request, type RequestInit } from "./web/request.ts";
import { Response } from "./web/response.ts";

export type Env = Record<string, unknown>;

const ASSETS_ORIGIN = "http://assets.coracle.internal";

/** Also sets `process.env`, and the global from which `cloudflare:workers` takes its `env`. */
export function installEnv(bindings: Record<string, Binding>): Env {
  const variables = Object.fromEntries(getEnvironment());
  const env: Env = { ...variables };
  // A variable wins, so that a default binding such as DB never hides a secret of that name.
  for (const [name, binding] of Object.entries(bindings)) env[name] ??= createBinding(binding);

  Object.assign(globalThis, { process: { env: variables }, [Symbol.for("coracle.env")]: env });
  return env;
}

function createBinding(binding: Binding): unknown {
  switch (binding.type) {
    case "sqlite":
      return new D1Database(binding.name);
    case "key_value":
      return new KVNamespace(binding.name);
    case "assets":
      return { fetch: fetchAsset };
    case "json":
      return binding.value;
  }
}

/** Only the URL's path and query select the file. */
async function fetchAsset(input: Request | URL | string, init?: RequestInit): Promise<Response> {
  const request = new Request(input instanceof Request ? input : new URL(String(input), ASSETS_ORIGIN), init);
  if (request.method !== "GET" && request.method !== "HEAD") {
    return new Response("Method Not Allowed\n", { status: 405, headers: { allow: "GET, HEAD" } });
  }

  const { pathname, search } = new URL(request.url);
  // The app may read or change the body, so a compressed one would only have to be decoded.
  request.headers.delete("accept-encoding");
  return fetch(ASSETS_ORIGIN + pathname + search, request);
}
