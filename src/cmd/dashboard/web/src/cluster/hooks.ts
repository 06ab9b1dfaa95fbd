/** Hooks that connect components to watches and to polled endpoints. */

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, sleep } from "./api";
import { Informer, type Selection, type Snapshot } from "./informer";
import { fieldEquals, type Kind, type ObjectTypes } from "./kinds";
import { LiveValue } from "./live";
import { Observable, useObservable } from "./observable";

/** An unused watch keeps running for this long, so that going back to a list is instant. */
const LINGER_MS = 30_000;
/** At most this many do, since browsers limit the number of WebSockets. */
const LINGERING_MAX = 16;

interface Watch {
  readonly snapshot: Observable<unknown>;
  run(signal: AbortSignal): Promise<void>;
}

/** A watch that all components with the same key use. */
class SharedWatch {
  private static readonly all = new Map<string, SharedWatch>();
  private static readonly lingering = new Set<SharedWatch>();
  private readonly stopped = new AbortController();
  private users = 0;
  private timer: number | undefined;

  private constructor(
    private readonly key: string,
    readonly watch: Watch,
  ) {
    void watch.run(this.stopped.signal);
  }

  static get(key: string, create: () => Watch): SharedWatch {
    const shared = SharedWatch.all.get(key) ?? new SharedWatch(key, create());
    SharedWatch.all.set(key, shared);
    // It must survive until the render that requested it has called `acquire`.
    SharedWatch.lingering.delete(shared);
    return shared;
  }

  acquire(): () => void {
    const { lingering } = SharedWatch;
    this.users++;
    clearTimeout(this.timer);
    lingering.delete(this);
    for (const oldest of [...lingering].slice(0, -LINGERING_MAX)) oldest.stop();

    return () => {
      if (--this.users > 0) return;
      this.timer = window.setTimeout(() => this.stop(), LINGER_MS);
      lingering.add(this);
    };
  }

  private stop() {
    clearTimeout(this.timer);
    this.stopped.abort();
    SharedWatch.all.delete(this.key);
    SharedWatch.lingering.delete(this);
  }
}

const NOTHING = new Observable<unknown>({ items: [], isLoaded: true });

/** Watches a collection. Without a kind or a selection, the result is empty. */
export function useList<K extends Kind>(kind: K | undefined, selection: Selection | undefined) {
  const { namespace = "", labelSelector = "", fieldSelector = "" } = selection ?? {};
  const key = JSON.stringify([kind, namespace, labelSelector, fieldSelector]);
  const shared = kind && selection && SharedWatch.get(key, () => new Informer(kind, selection));
  useLayoutEffect(() => shared?.acquire(), [shared]);
  return useObservable(shared?.watch.snapshot ?? NOTHING) as Snapshot<ObjectTypes[K]>;
}

/** Follows a {@link LiveValue}. */
export function useLive<T>(route: string): T | undefined {
  const shared = SharedWatch.get(route, () => new LiveValue(route));
  useLayoutEffect(() => shared.acquire(), [shared]);
  return useObservable(shared.watch.snapshot) as T | undefined;
}

/** Watches one object. */
export function useObject<K extends Kind>(kind: K | undefined, namespace: string | undefined, name: string) {
  const snapshot = useList(kind, { namespace, fieldSelector: fieldEquals("metadata.name", name) });
  return { ...snapshot, object: snapshot.items.at(0) };
}

export interface Polled<T> {
  value?: T;
  error?: ApiError;
}

/**
 * Calls `load` with its previous result every `intervalMs` while the page is visible, for data that has no watch.
 * A new `key` starts over, and `undefined` stops. A 403 is final.
 */
export function usePoll<T>(
  key: string | undefined,
  intervalMs: number,
  load: (signal: AbortSignal, previous: T | undefined) => Promise<T>,
): Polled<T> {
  const [state, setState] = useState<Polled<T> & { key?: string }>({});
  const latestLoad = useRef(load);
  latestLoad.current = load;

  useEffect(() => {
    if (key === undefined) return;
    const controller = new AbortController();
    const { signal } = controller;

    void (async () => {
      let value: T | undefined;
      let error: ApiError | undefined;
      do {
        if (!document.hidden || value === undefined) {
          try {
            value = await latestLoad.current(signal, value);
            error = undefined;
          } catch (thrown) {
            error = ApiError.from(thrown);
          }
          if (!signal.aborted) setState({ key, value, error });
        }
        await sleep(intervalMs, signal);
      } while (!signal.aborted && error?.code !== 403);
    })();
    return () => controller.abort();
  }, [key, intervalMs]);

  return state.key === key ? state : {};
}
