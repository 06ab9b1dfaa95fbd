// Stands in for the HTTP server of Node.js or Bun. The runtime owns the listener, so the port only appears in messages.

export type Fetch = (request: Request, ...rest: unknown[]) => Response | Promise<Response>;

export function startServer(fetch: Fetch, port: number | string = 3000) {
  __coracle.serve({ fetch });

  const address = { address: "0.0.0.0", family: "IPv4", port: Number(port) };
  const server = {
    port: address.port,
    hostname: "localhost",
    url: new URL(`http://localhost:${address.port}`),
    address: () => address,
    on(event: string, listener: () => void) {
      if (event === "listening") queueMicrotask(listener);
      return server;
    },
    once: (event: string, listener: () => void): object => server.on(event, listener),
    // Apps call these from signal handlers, which never run.
    close() {},
    stop() {},
  };
  return server;
}
