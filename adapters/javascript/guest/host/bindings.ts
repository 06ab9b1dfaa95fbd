// Resource and memory management for the bindings that componentize-js generates.

import { poll } from "wasi:io/poll@0.2.0";

/** Evaluates a function body in the bindings' realm. The names used there belong to the pinned componentize-js. */
function inBindingsRealm<T>(body: string): T {
  return (poll.constructor as FunctionConstructor)(body)();
}

const DISPOSE = inBindingsRealm<symbol>("return symbolDispose");

// The engine never runs finalizers, so registering each resource only costs time.
inBindingsRealm("FinalizationRegistry.prototype.register = FinalizationRegistry.prototype.unregister = () => {}");

/** The copies of strings and lists that the bindings have made for the host, and that have not been freed. */
const copies = inBindingsRealm<number[]>(`
  const allocate = $realloc;
  const pointers = [];
  $realloc = (old, oldSize, alignment, size) => {
    const pointer = allocate(old, oldSize, alignment, size);
    pointers.push(pointer);
    return pointer;
  };
  return pointers;
`);
const deallocate = inBindingsRealm<(pointer: number | undefined) => void>("return $dealloc");

/** The bindings free only what the host returns, so an instance would otherwise grow by every byte that it sends. */
export function freeArguments(): void {
  while (copies.length > 0) deallocate(copies.pop());
}

/** The engine has freed the result of the previous call, such as an error message. A second free corrupts its heap. */
export function forgetResult(): void {
  copies.length = 0;
}

/** Drops a resource. The host traps if the resource still has children, such as a stream's pollable. */
export function drop(resource: object): void {
  (resource as Record<symbol, () => void>)[DISPOSE]?.();
}

/** Returns the WIT error of a failed call, and rethrows anything else. */
export function errorPayload<T>(error: unknown): T {
  if (typeof error === "object" && error !== null && "payload" in error) return error.payload as T;
  throw error;
}
