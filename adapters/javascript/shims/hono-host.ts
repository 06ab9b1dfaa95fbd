// Hono's adapters for Node.js, Bun and Cloudflare Workers.

import { type Fetch, startServer } from "coracle:serve";

export { serveStatic } from "coracle:serve-static";

export function serve(options: { fetch: Fetch; port?: number }, onListening?: (address: object) => void) {
  const server = startServer((...parameters) => options.fetch(...parameters), options.port);
  return server.on("listening", () => onListening?.(server.address()));
}

/** WASI does not report the client's address. */
export function getConnInfo() {
  return { remote: {} };
}
