// The build's part of `AsyncLocalStorage`. The engine has no hook for `await`, so in an app that imports
// `node:async_hooks`, esbuild turns it into calls of `then`, which `shims/async-context.ts` wraps.

export const ASYNC_CONTEXT = "async-context";

export const NO_NATIVE_AWAIT = { "async-await": false, "async-generator": false, "for-await": false };

const ASYNC_STEP = /(\w+)\.done \? (resolve\d*)\(\1\.value\)(?= : Promise\.resolve\(\1\.value\)\.then\()/g;

/**
 * Makes esbuild's helper for async functions pass a returned thenable, such as an ORM's lazy query, through
 * `Promise.resolve`, so that its `then` has the function's context.
 * @param {string} code
 */
export function passContextToThenables(code) {
  return code.replace(ASYNC_STEP, "$1.done ? $2($1.value?.then ? Promise.resolve($1.value) : $1.value)");
}
