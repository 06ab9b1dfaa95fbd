// `Bun.serve`, `Bun.env` and `import.meta.env`.

import { type Fetch, startServer } from "coracle:serve";

interface Options {
  fetch: Fetch;
  error?: (error: unknown) => Response | Promise<Response>;
  port?: number | string;
  routes?: unknown;
  static?: unknown;
}

export const env = /* @__PURE__ */ (() => globalThis.process.env)();
export const importMetaEnv = /* @__PURE__ */ (() => ({ ...env, ...__buildEnv }))();

export function serve(options: Options) {
  // A Hono app has an array of this name, which Bun ignores too.
  if ((options.routes && !Array.isArray(options.routes)) || options.static) {
    throw new Error("the routes of Bun.serve are not supported: handle them in fetch");
  }

  return startServer(async (...parameters) => {
    try {
      return await options.fetch(...parameters);
    } catch (error) {
      if (!options.error) throw error;
      return options.error(error);
    }
  }, options.port);
}
