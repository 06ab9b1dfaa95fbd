// The context of `AsyncLocalStorage`. Each function that takes a callback for later is wrapped, so that the callback runs
// in the context of that call. A context is set only while a wrapper is on the stack, so it cannot leak: a callback
// that no wrapper covers has the empty context.

// biome-ignore lint/suspicious/noExplicitAny: the wrappers pass any parameters through.
export type Callback<Result = unknown> = (...parameters: any[]) => Result;
/** The store of each `AsyncLocalStorage`. */
export type Context = ReadonlyMap<object, unknown>;

const EMPTY: Context = new Map();
const STREAM_CALLBACKS = ["start", "pull", "write", "transform", "flush", "close", "cancel", "abort"];

export let current = EMPTY;

export function runIn<Result>(context: Context, callback: Callback<Result>, self: unknown, parameters: unknown[]) {
  const previous = current;
  current = context;
  try {
    return callback.apply(self, parameters);
  } finally {
    current = previous;
  }
}

/** Returns a function that runs `callback` in the current context. */
export function bind<Result>(callback: Callback<Result>): Callback<Result> {
  const context = current;
  return function (this: unknown, ...parameters) {
    return runIn(context, callback, this, parameters);
  };
}

/** The engine calls the `then` of a thenable that is not a promise in a microtask of its own. */
function bindThenable(value: unknown): unknown {
  if (current === EMPTY || value instanceof Promise) return value;
  const then = (value as PromiseLike<unknown> | undefined)?.then;
  // biome-ignore lint/suspicious/noThenProperty: it stands in for a thenable.
  return typeof then === "function" ? { then: bind(then).bind(value) } : value;
}

function bindReaction(reaction: unknown): unknown {
  return typeof reaction === "function" ? bind((value) => bindThenable(reaction(value))) : reaction;
}

function bindStreamCallbacks(source: Record<string, unknown>): object {
  const bound = Object.create(source);
  for (const name of STREAM_CALLBACKS) {
    const callback = source[name];
    if (typeof callback === "function") Object.defineProperty(bound, name, { value: bind(callback.bind(source)) });
  }
  return bound;
}

const { then } = Promise.prototype;
// biome-ignore lint/suspicious/noThenProperty: this wraps the original.
Promise.prototype.then = function (this: Promise<unknown>, onFulfilled: unknown, onRejected: unknown) {
  const reactions = current === EMPTY ? [onFulfilled, onRejected] : [onFulfilled, onRejected].map(bindReaction);
  return Reflect.apply(then, this, reactions);
};

const { resolve } = Promise;
Promise.resolve = function (this: PromiseConstructor, value?: unknown) {
  return Reflect.apply(resolve, this, [bindThenable(value)]);
} as typeof resolve;

for (const name of ["queueMicrotask", "setInterval", "setTimeout"]) {
  const schedule: Callback = Reflect.get(globalThis, name);
  Reflect.set(globalThis, name, (callback: unknown, ...parameters: unknown[]) =>
    schedule(typeof callback === "function" ? bind(callback as Callback) : callback, ...parameters),
  );
}

for (const name of ["ReadableStream", "TransformStream", "WritableStream"]) {
  const Stream = Reflect.get(globalThis, name);
  const Wrapper = new Proxy(Stream, {
    construct(_target, [source, ...strategies], newTarget) {
      const bound = source && current !== EMPTY ? bindStreamCallbacks(source) : source;
      return Reflect.construct(Stream, [bound, ...strategies], newTarget);
    },
  });
  Stream.prototype.constructor = Wrapper;
  Reflect.set(globalThis, name, Wrapper);
}
