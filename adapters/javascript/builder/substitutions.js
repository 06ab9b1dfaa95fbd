// The modules of other hosts that an app gets a replacement for, and those that it cannot have.

import { isBuiltin } from "node:module";
import { unenvModule } from "./unenv.js";

/**
 * @typedef {object} Replacement
 * @property {string} module A file of `shims/` as `coracle:NAME`, or a module of the toolchain.
 * @property {Record<string, string>} [missing] The exports that it lacks, each with a description.
 */

export const WEBSOCKETS = "WebSocket upgrades, for which Wasm has GRIP instead (`coracle new --template chat`)";
export const DURABLE_OBJECTS = "Durable Objects, which only Cloudflare has";

/**
 * The built-ins for which unenv, the default, has only a mock.
 * @type {Record<string, string>}
 */
const BUILTINS = {
  async_hooks: "coracle:async-hooks",
  buffer: "coracle:buffer",
  crypto: "coracle:crypto",
  dgram: "coracle:dgram",
  events: "events/",
  net: "coracle:net",
  process: "coracle:process",
  stream: "readable-stream",
  "stream/promises": "readable-stream/lib/stream/promises.js",
  string_decoder: "string_decoder/",
  timers: "coracle:timers",
  "timers/promises": "coracle:timers-promises",
  tls: "coracle:tls",
  util: "coracle:util",
  "util/types": "util/support/types.js",
  worker_threads: "coracle:worker-threads",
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
  bcrypt: { module: "coracle:bcrypt" },
  bcryptjs: { module: "coracle:bcrypt" },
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
export const SOCKET_CLIENTS = [
  ...["mongodb", "mongoose", "mssql", "mysql", "mysql2", "mysql2/promise", "pg", "postgres"],
  ...["amqplib", "bull", "bullmq", "ioredis", "kafkajs", "mqtt", "nats", "nodemailer", "redis"],
];

/** The packages that `replacementFor` or `describeUnsupported` know by name. */
export const KNOWN_PACKAGES = [...Object.keys(PACKAGES), ...NODE_FRAMEWORKS, ...WEBSOCKET_SERVERS, ...SOCKET_CLIENTS];

/**
 * @param {string} specifier
 * @param {import("./project.js").Project} project
 * @returns {Replacement | undefined}
 */
export function replacementFor(specifier, project) {
  if (specifier.startsWith("node:") || isBuiltin(specifier)) {
    const name = specifier.replace(/^node:/, "");
    const module = BUILTINS[name] ?? unenvModule(name, project);
    return module ? { module } : undefined;
  }

  const replacement = PACKAGES[specifier];
  if (replacement !== HONO_HOST || (project.assetsBinding && project.assetsDirectory !== undefined)) return replacement;
  const serveStatic = "static files for serveStatic: set assets.directory in coracle.toml, and keep the assets binding";
  return { ...HONO_HOST, missing: { ...HONO_HOST.missing, serveStatic } };
}

/**
 * Describes a module that cannot work, to follow the word "needs".
 * @param {string} specifier
 */
export function describeUnsupported(specifier) {
  if (NODE_FRAMEWORKS.includes(specifier)) {
    return `${specifier}, which runs only on Node.js's HTTP server (Hono and other fetch handlers work)`;
  }
  if (WEBSOCKET_SERVERS.includes(specifier)) return `${specifier} and ${WEBSOCKETS}`;
  if (SOCKET_CLIENTS.includes(specifier)) return `${specifier} and its sockets, which JavaScript cannot open as Wasm`;
  if (/\.wasm(\?|$)/.test(specifier)) return `the WebAssembly module ${specifier}, which the engine cannot run`;
  if (specifier.endsWith(".node")) return `the native addon ${specifier}, which a component cannot load`;
  if (/^(node:)?worker_threads$/.test(specifier)) return "worker threads, which a component cannot start";
  if (/^(bun|node):sqlite$/.test(specifier))
    return `${specifier}, which is not available (env.DB is a SQLite database)`;

  const name = isBuiltin(specifier) ? `the Node.js built-in node:${specifier.replace(/^node:/, "")}` : specifier;
  return `${name}, which is not available`;
}
