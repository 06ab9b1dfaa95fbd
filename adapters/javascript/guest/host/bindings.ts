// Resource and memory management for the bindings that componentize-js generates.

import { poll } from "wasi:io/poll@0.2.0";

/** Evaluates a function body in the bindings' realm. The names used there belong to the pinned componentize-js. */
function inBindingsRealm<T>(body: string): T {
  return (poll.constructor as FunctionConstructor)(body)();
}

const DISPOSE = inBindingsRealm<symbol>("return symbolDispose");

// The engine never runs finalizers, so registering each resource only costs time.
inBindingsRealm("FinalizationRegistry.prototype.register = FinalizationRegistry.prototype.unregister = () => {}");

/**
 * Frees the copies that the bindings have made of strings and lists for the host. They free only what the host returns,
 * so an instance would otherwise grow by every byte that it sends.
 */
export const freeArguments = inBindingsRealm<() => void>(`
  const allocate = $realloc;
  const pointers = [];
  $realloc = (old, oldSize, alignment, size) => {
    const pointer = allocate(old, oldSize, alignment, size);
    pointers.push(pointer);
    return pointer;
  };
  return () => {
    while (pointers.length > 0) $dealloc(pointers.pop());
  };
`);

/** Drops a resource. The host traps if the resource still has children, such as a stream's pollable. */
export function drop(resource: object): void {
  (resource as Record<symbol, () => void>)[DISPOSE]?.();
}

/** Returns the WIT error of a failed call, and rethrows anything else. */
export function errorPayload<T>(error: unknown): T {
  if (typeof error === "object" && error !== null && "payload" in error) return error.payload as T;
  throw error;
}
