// `node:async_hooks`. As in workerd, there is no `enterWith`, and the hooks do nothing.

import { bind, type Callback, current, runIn } from "coracle:async-context";
import unenv from "unenv/node/async_hooks";

export class AsyncLocalStorage<Store> {
  readonly name: string;
  readonly #defaultValue: Store | undefined;

  constructor(options?: { name?: string; defaultValue?: Store }) {
    this.name = options?.name ?? "";
    this.#defaultValue = options?.defaultValue;
  }

  static bind<Result>(callback: Callback<Result>): Callback<Result> {
    return bind(callback);
  }

  static snapshot(): Callback {
    return bind((callback, ...parameters) => callback(...parameters));
  }

  getStore(): Store | undefined {
    return current.has(this) ? (current.get(this) as Store) : this.#defaultValue;
  }

  run<Result>(store: Store | undefined, callback: Callback<Result>, ...parameters: unknown[]): Result {
    return runIn(new Map(current).set(this, store), callback, undefined, parameters);
  }

  exit<Result>(callback: Callback<Result>, ...parameters: unknown[]): Result {
    return this.run(undefined, callback, ...parameters);
  }

  enterWith(): never {
    throw new Error("AsyncLocalStorage.enterWith is not available, as in Workers: use run(store, callback)");
  }

  disable(): never {
    throw new Error("AsyncLocalStorage.disable is not available, as in Workers: use exit(callback)");
  }
}

export class AsyncResource {
  readonly #context = current;

  static bind<Result>(callback: Callback<Result>, _type?: string, self?: unknown): Callback<Result> {
    return new AsyncResource().bind(callback, self);
  }

  bind<Result>(callback: Callback<Result>, self?: unknown): Callback<Result> {
    return runIn(this.#context, bind<Result>, undefined, [self === undefined ? callback : callback.bind(self)]);
  }

  runInAsyncScope<Result>(callback: Callback<Result>, self?: unknown, ...parameters: unknown[]): Result {
    return runIn(this.#context, callback, self, parameters);
  }

  emitDestroy(): this {
    return this;
  }
}

export * from "unenv/node/async_hooks";
export default { ...unenv, AsyncLocalStorage, AsyncResource };
