// The `ctx` argument of handlers, and the work that continues after a handler has returned.

import { drive } from "./host/event-loop.ts";

export interface ExecutionContext {
  waitUntil(promise: unknown): void;
  passThroughOnException(): void;
  props: object;
}

/** These never reject: each resolves to the failure of one piece of work, if any. */
const pending = new Set<Promise<{ error: unknown } | undefined>>();

export function context(): ExecutionContext {
  return { waitUntil, passThroughOnException, props: {} };
}

export function waitUntil(promise: unknown): void {
  pending.add(
    Promise.resolve(promise).then(
      () => undefined,
      (error) => ({ error }),
    ),
  );
}

/** Keeps the call alive until `promise` settles, and leaves its result to the app. */
export function awaitBeforeEnd(promise: Promise<unknown>): void {
  const forget = () => void pending.delete(settled);
  const settled: Promise<undefined> = promise.then(forget, forget);
  pending.add(settled);
}

export function hasBackgroundWork(): boolean {
  return pending.size > 0;
}

/** Waits for all work, including any that it adds. */
export async function backgroundWork(onError: (error: unknown) => void): Promise<void> {
  for (const work of pending) {
    const failure = await drive(work).catch((error) => ({ error }));
    pending.delete(work);
    if (failure) onError(failure.error);
  }
}

/** There is no origin server to pass a request to, so an exception still gives status 500. */
function passThroughOnException(): void {}
