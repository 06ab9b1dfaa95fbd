// esbuild replaces each global that is exported here, and leaves out the shims of unused ones.

export { Buffer } from "coracle:buffer";
export { env as "Bun.env", serve as "Bun.serve" } from "coracle:bun";
export { default as process } from "coracle:process";

export function setImmediate(callback: (...parameters: unknown[]) => void, ...parameters: unknown[]) {
  return setTimeout(callback, 0, ...parameters);
}

export function clearImmediate(timer: number): void {
  clearTimeout(timer);
}
