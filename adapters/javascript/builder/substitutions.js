// The modules of other hosts that an app gets a replacement for, and those that it cannot have.

import { isBuiltin } from "node:module";

/**
 * @typedef {object} Replacement
 * @property {string} module A file of `shims/` as `coracle:NAME`, or a module of the toolchain.
 * @property {Record<string, string>} [missing] The exports that it lacks, each with a description.
 */

export const WEBSOCKETS = "WebSocket upgrades, which WASI does not support";
export const DURABLE_OBJECTS = "Durable Objects, which only Cloudflare has";

/** @type {Record<string, string>} */
const BUILTINS = {
  assert: "unenv/node/assert",
  "assert/strict": "unenv/node/assert/strict",
  buffer: "coracle:buffer",
  crypto: "coracle:crypto",
  events: "events/",
  path: "unenv/node/path",
  "path/posix": "unenv/node/path",
  process: "coracle:process",
  punycode: "unenv/node/punycode",
  querystring: "unenv/node/querystring",
  stream: "readable-stream",
  "stream/promises": "readable-stream/lib/stream/promises.js",
  "stream/web": "unenv/node/stream/web",
  string_decoder: "string_decoder/",
  "timers/promises": "coracle:timers-promises",
  url: "unenv/node/url",
  util: "coracle:util",
  "util/types": "util/support/types.js",
  zlib: "coracle:zlib",
};

/** @type {Replacement} */
const HONO_HOST = {
  module: "coracle:hono-host",
  missing: {
    upgradeWebSocket: WEBSOCKETS,
    createBunWebSocket: WEBSOCKETS,
    websocket: WEBSOCKETS,
    createAdaptorServer: "a Node.js HTTP server, which a component cannot start: use serve() instead",
    getRequestListener: "a Node.js HTTP server, which a component cannot start: use serve() instead",
    toSSG: "toSSG, which writes files: run it in build.command instead",
  },
};

/** @type {Record<string, Replacement>} */
const PACKAGES = {
  "@dotenvx/dotenvx": { module: "coracle:dotenv" },
  "@dotenvx/dotenvx/config": { module: "coracle:dotenv" },
  "@hono/node-server": HONO_HOST,
  "@hono/node-server/conninfo": HONO_HOST,
  "@hono/node-server/serve-static": HONO_HOST,
  bun: { module: "coracle:bun" },
  "cloudflare:workers": {
    module: "coracle:cloudflare-workers",
    missing: {
      DurableObject: DURABLE_OBJECTS,
      RpcStub: "Workers RPC, which only Cloudflare has",
      RpcTarget: "Workers RPC, which only Cloudflare has",
      WorkflowEntrypoint: "Workflows, which only Cloudflare has",
      exports: "Workers RPC, which only Cloudflare has",
      tracing: "Workers tracing, which only Cloudflare has",
    },
  },
  dotenv: { module: "coracle:dotenv" },
  "dotenv/config": { module: "coracle:dotenv" },
  "dotenv/config.js": { module: "coracle:dotenv" },
  "hono/bun": HONO_HOST,
  "hono/cloudflare-workers": HONO_HOST,
};

export const NODE_FRAMEWORKS = ["express", "fastify", "koa", "@hapi/hapi", "@nestjs/core"];
export const WEBSOCKET_SERVERS = ["@hono/node-ws", "socket.io"];

/** The packages that `replacementFor` or `describeUnsupported` know by name. */
export const KNOWN_PACKAGES = [...Object.keys(PACKAGES), ...NODE_FRAMEWORKS, ...WEBSOCKET_SERVERS];

/** @param {string} specifier */
export function hasBuiltin(specifier) {
  return Object.hasOwn(BUILTINS, specifier.replace(/^node:/, ""));
}

/**
 * @param {string} specifier
 * @param {import("./project.js").Project} project
 * @returns {Replacement | undefined}
 */
export function replacementFor(specifier, project) {
  const builtin = BUILTINS[specifier.replace(/^node:/, "")];
  if (builtin) return { module: builtin };

  const replacement = PACKAGES[specifier];
  if (replacement !== HONO_HOST || (project.assetsBinding && project.assetsDirectory !== undefined)) return replacement;
  const serveStatic = "static files for serveStatic: set assets.directory in coracle.toml, and keep the assets binding";
  return { ...HONO_HOST, missing: { ...HONO_HOST.missing, serveStatic } };
}

/**
 * Describes a module without a replacement, to follow the word "needs".
 * @param {string} specifier
 */
export function describeUnsupported(specifier) {
  if (NODE_FRAMEWORKS.includes(specifier)) {
    return `${specifier}, which runs only on Node.js's HTTP server (Hono and other fetch handlers work)`;
  }
  if (WEBSOCKET_SERVERS.includes(specifier)) return `${specifier} and ${WEBSOCKETS}`;
  if (/\.wasm(\?|$)/.test(specifier)) return `the WebAssembly module ${specifier}, which the engine cannot run`;
  if (specifier.endsWith(".node")) return `the native addon ${specifier}, which a component cannot load`;
  if (/^(node:)?worker_threads$/.test(specifier)) return "worker threads, which a component cannot start";
  if (/^(bun|node):sqlite$/.test(specifier))
    return `${specifier}, which is not available (env.DB is a SQLite database)`;

  const name = isBuiltin(specifier) ? `the Node.js built-in node:${specifier.replace(/^node:/, "")}` : specifier;
  return `${name}, which is not available`;
}
