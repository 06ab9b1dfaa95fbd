import { useLayoutEffect, useState } from "preact/hooks";

/** A value that components subscribe to. */
export class Observable<T> {
  private readonly listeners = new Set<() => void>();

  constructor(public value: T) {}

  set(value: T) {
    if (value === this.value) return;
    this.value = value;
    for (const listener of this.listeners) listener();
  }

  subscribe(listener: () => void): () => void {
    this.listeners.add(listener);
    return () => this.listeners.delete(listener);
  }
}

export function useObservable<T>(observable: Observable<T>): T {
  const [, setVersion] = useState(0);
  useLayoutEffect(() => observable.subscribe(() => setVersion((version) => version + 1)), [observable]);
  return observable.value;
}
