// The event loop of one call from the host. The engine's own loop cannot wait for the adapter's pollables, so it only
// runs microtasks and calls `turn`.

import { subscribeDuration } from "wasi:clocks/monotonic-clock@0.2.0";
import { type Pollable, poll } from "wasi:io/poll@0.2.0";
import { drop, forgetResult, freeArguments } from "./bindings.ts";
import { nextDeadline, now, runTimer } from "./timers.ts";

/** An owner of host resources. `close` is idempotent. */
export interface Closeable {
  close(): void;
}

const setEngineTimeout = globalThis.setTimeout;

const waiting = new Map<Pollable, () => void>();
/** Delivers the result of the promise that `drive` waits for, once it has settled. */
let onSettled: (() => void) | undefined;
let onStall: ((error: Error) => void) | undefined;

/** Whatever is still in this set when the call ends is closed. */
export const openResources = new Set<Closeable>();

/** Waits for a resource. Close it before that resource, which is the pollable's parent. */
export class Readiness implements Closeable {
  #resource: { subscribe(): Pollable };
  #pollable: Pollable | undefined;

  constructor(resource: { subscribe(): Pollable }) {
    this.#resource = resource;
  }

  /** Resolves when the resource is ready, or on `close`. */
  wait(): Promise<void> {
    this.#pollable ??= this.#resource.subscribe();
    const pollable = this.#pollable;
    return new Promise((resolve) => waiting.set(pollable, resolve));
  }

  close(): void {
    if (!this.#pollable) return;
    wake(this.#pollable);
    drop(this.#pollable);
    this.#pollable = undefined;
  }
}

/**
 * Runs timers and I/O until `value` has settled and no microtask is left, so that work that the app did not await has
 * started. Rejects if nothing is left that could settle it.
 */
export function drive<T>(value: T | PromiseLike<T>): Promise<T> {
  setEngineTimeout(turn, 0);
  return new Promise((resolve, reject) => {
    onStall = reject;
    // The engine records the time and the stack for each promise, so a handler's plain result gets no further ones.
    if (!isThenable(value)) {
      onSettled = () => resolve(value);
      return;
    }

    const deliver = (settle: () => void) => {
      // A stalled promise can still be settled by a later call.
      if (onStall === reject) onSettled = settle;
    };
    Promise.resolve(value).then(
      (result) => deliver(() => resolve(result)),
      (error) => deliver(() => reject(error)),
    );
  });
}

/** Runs the timers that became due while the instance was idle. */
export function beginCall(): void {
  forgetResult();
  if (nextDeadline() === undefined) return;
  const time = now();
  while (runTimer(time));
}

/** Abandons the call's pending I/O. */
export function endCall(): void {
  if (openResources.size > 0) {
    waiting.clear();
    for (const resource of openResources) resource.close();
  }
  freeArguments();
}

/** Waits for the next events, and dispatches them. The engine runs all microtasks before the next turn. */
function turn(): void {
  if (onSettled) {
    onSettled();
    onSettled = undefined;
    return;
  }

  const deadline = nextDeadline();
  const pollables = [...waiting.keys()];
  if (deadline === undefined && pollables.length === 0) {
    onStall?.(new Error("the app awaits a promise that can never settle: no timer or I/O is pending"));
    onStall = undefined;
    return;
  }

  setEngineTimeout(turn, 0);
  freeArguments();

  const delay = deadline === undefined ? undefined : Math.max(0, Math.ceil((deadline - now()) * 1e6));
  const timeout = delay === undefined ? undefined : subscribeDuration(BigInt(delay));
  for (const index of poll(timeout ? [...pollables, timeout] : pollables)) {
    const pollable = pollables[index];
    if (pollable) wake(pollable);
  }

  if (timeout) {
    drop(timeout);
    runTimer(now());
  }
}

function isThenable<T>(value: T | PromiseLike<T>): value is PromiseLike<T> {
  return typeof (value as PromiseLike<T> | undefined)?.then === "function";
}

function wake(pollable: Pollable): void {
  waiting.get(pollable)?.();
  waiting.delete(pollable);
}
