// Small parts of the DOM and URL standards that the engine lacks, or gets wrong.

import { setTimeout } from "../host/timers.ts";

export const abortSignalStatics = {
  /** The engine's own would use a timer that the adapter's event loop cannot see. */
  timeout(milliseconds: number): AbortSignal {
    const controller = new AbortController();
    setTimeout(() => controller.abort(new DOMException("the operation timed out", "TimeoutError")), milliseconds);
    return controller.signal;
  },

  /** The engine's own loses the reason. */
  any(signals: Iterable<AbortSignal>): AbortSignal {
    const controller = new AbortController();
    for (const signal of signals) {
      if (signal.aborted) controller.abort(signal.reason);
      else signal.addEventListener("abort", () => controller.abort(signal.reason));
    }
    return controller.signal;
  },
};

export const abortSignalMethods = {
  /** The engine's own returns, and leaves a pending exception that later aborts the instance. */
  throwIfAborted(this: AbortSignal): void {
    if (this.aborted) throw this.reason;
  },
};

export const urlStatics = {
  parse(url: string | URL, base?: string | URL): URL | null {
    try {
      return base === undefined ? new URL(url) : new URL(url, base);
    } catch {
      return null;
    }
  },
  canParse(url: string | URL, base?: string | URL): boolean {
    return urlStatics.parse(url, base) !== null;
  },
};
