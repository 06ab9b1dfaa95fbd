/** Lists and watches a collection, like an informer of client-go. */

import { ApiError, backoff, request, sleep, splitLines, stream, withQuery } from "./api";
import { apiVersionOf, collectionPath, type Kind } from "./kinds";
import { Observable } from "./observable";
import type { KubeObject } from "./types";

export interface Selection {
  namespace?: string;
  labelSelector?: string;
  fieldSelector?: string;
}

export interface Snapshot<T> {
  items: T[];
  isLoaded: boolean;
  error?: ApiError;
}

interface List {
  metadata: { resourceVersion: string; continue?: string };
  items: KubeObject[] | null;
}

type WatchEvent =
  | { type: "ADDED" | "MODIFIED" | "DELETED" | "BOOKMARK"; object: KubeObject }
  | { type: "ERROR"; object: { code: number; message: string } };

const PAGE_SIZE = 2000;
/** The server ends each watch after this time, before a client or proxy takes it for dead. */
const WATCH_TIMEOUT_SECONDS = 60;
/** A list or a watch that lasts longer has lost its connection. */
const DEADLINE_MS = (WATCH_TIMEOUT_SECONDS + 15) * 1000;
/** Changes are published at most this often, so that a burst costs one render. */
const PUBLISH_INTERVAL_MS = 250;
/** The retry interval after an error such as 403, which only an administrator can fix. */
const REJECTED_RETRY_MS = 30_000;
const FORBIDDEN = 403;
const GONE = 410;

export class Informer {
  readonly snapshot = new Observable<Snapshot<KubeObject>>({ items: [], isLoaded: false });
  private objects = new Map<string, KubeObject>();
  /** The version to watch from, or `undefined` if a list is needed. */
  private resourceVersion: string | undefined;
  private isLoaded = false;
  private error: ApiError | undefined;
  private isThrottled = false;
  private isDirty = false;

  constructor(
    private readonly kind: Kind,
    private readonly selection: Selection,
    private readonly transport = { request, stream },
  ) {}

  /** Keeps {@link snapshot} up to date until `signal` aborts. */
  async run(signal: AbortSignal) {
    let failures = 0;
    while (!signal.aborted) {
      const started = performance.now();
      try {
        const withDeadline = () => AbortSignal.any([signal, AbortSignal.timeout(DEADLINE_MS)]);
        if (this.resourceVersion === undefined) await this.list(withDeadline());
        await this.watch(withDeadline());
      } catch (thrown) {
        const error = ApiError.from(thrown);
        // The version is compacted, or ahead of a server that was restored from a backup.
        const isStale = error.code === GONE || error.message.includes("Too large resource version");
        if (isStale || !error.isTransient) this.resourceVersion = undefined;
        this.error = isStale ? undefined : error;
        if (error.code === FORBIDDEN) this.clear();
        this.publish();
      }

      failures = performance.now() - started > 10_000 ? 0 : failures + 1;
      await sleep(this.error?.isTransient === false ? REJECTED_RETRY_MS : backoff(failures), signal);
    }
  }

  /** Objects that can no longer be watched must not look live. */
  private clear() {
    this.objects.clear();
    this.isLoaded = false;
  }

  private path(parameters: Parameters<typeof withQuery>[1]): string {
    const { namespace, ...selectors } = this.selection;
    return withQuery(collectionPath(this.kind, namespace), { ...selectors, ...parameters });
  }

  private async list(signal: AbortSignal) {
    const objects = new Map<string, KubeObject>();
    let page: List | undefined;
    do {
      const path = this.path({ limit: PAGE_SIZE, continue: page?.metadata.continue });
      page = await this.transport.request<List>(path, { signal });
      for (const object of page.items ?? []) objects.set(object.metadata.uid, this.normalize(object));
    } while (page.metadata.continue);

    this.objects = objects;
    this.resourceVersion = page.metadata.resourceVersion;
    this.isLoaded = true;
    this.publish();
  }

  private watch(signal: AbortSignal): Promise<void> {
    const { resourceVersion } = this;
    const options = { watch: true, allowWatchBookmarks: true, timeoutSeconds: WATCH_TIMEOUT_SECONDS, resourceVersion };

    return this.transport.stream(this.path(options), signal, {
      onOpen: () => {
        if (!this.error) return;
        this.error = undefined;
        this.publish();
      },
      onText: splitLines((line) => this.apply(JSON.parse(line))),
    });
  }

  private apply({ type, object }: WatchEvent) {
    if (type === "ERROR") throw new ApiError(object.code, object.message);
    this.resourceVersion = object.metadata.resourceVersion;
    if (type === "BOOKMARK") return;

    if (type === "DELETED") this.objects.delete(object.metadata.uid);
    else this.objects.set(object.metadata.uid, this.normalize(object));
    this.publish();
  }

  /** Drops `managedFields`, which is often half of an object, and adds the type that the items of a list lack. */
  private normalize(object: KubeObject): KubeObject {
    const { managedFields: _, ...metadata } = object.metadata;
    return Object.assign({ apiVersion: apiVersionOf(this.kind), kind: this.kind }, object, { metadata });
  }

  private publish() {
    this.isDirty = this.isThrottled;
    if (this.isThrottled) return;

    this.snapshot.set({ items: [...this.objects.values()], isLoaded: this.isLoaded, error: this.error });
    this.isThrottled = true;
    setTimeout(() => {
      this.isThrottled = false;
      if (this.isDirty) this.publish();
    }, PUBLISH_INTERVAL_MS);
  }
}
