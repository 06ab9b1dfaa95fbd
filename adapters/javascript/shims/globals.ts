// esbuild replaces each global that is exported here, and leaves out the shims of unused ones.

export { Buffer } from "coracle:buffer";
export { env as "Bun.env", importMetaEnv as __importMetaEnv, serve as "Bun.serve" } from "coracle:bun";
export { default as process } from "coracle:process";
export { clearImmediate, setImmediate } from "coracle:timers";
