// `node:timers`. As in browsers, a timer is a number.

type Callback = (...parameters: unknown[]) => void;

// These look up the globals on each call, because `async-context.ts` may wrap them after this module has loaded.

export function setTimeout(callback: Callback, delay?: number, ...parameters: unknown[]) {
  return globalThis.setTimeout(callback, delay, ...parameters);
}

export function setInterval(callback: Callback, delay?: number, ...parameters: unknown[]) {
  return globalThis.setInterval(callback, delay, ...parameters);
}

export function setImmediate(callback: Callback, ...parameters: unknown[]) {
  return globalThis.setTimeout(callback, 0, ...parameters);
}

export function clearTimeout(timer: number): void {
  globalThis.clearTimeout(timer);
}

export { default as promises } from "coracle:timers-promises";
export { clearTimeout as clearImmediate, clearTimeout as clearInterval };
export default {
  clearImmediate: clearTimeout,
  clearInterval: clearTimeout,
  clearTimeout,
  setImmediate,
  setInterval,
  setTimeout,
};
