// `node:timers/promises`.

export function setTimeout<T>(delay?: number, value?: T, options?: { signal?: AbortSignal }): Promise<T | undefined> {
  const signal = options?.signal;
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const timer = globalThis.setTimeout(() => resolve(value), delay);
    signal?.addEventListener("abort", () => {
      clearTimeout(timer);
      reject(signal.reason);
    });
  });
}

export function setImmediate<T>(value?: T): Promise<T | undefined> {
  return setTimeout(0, value);
}

export async function* setInterval<T>(delay?: number, value?: T, options?: { signal?: AbortSignal }) {
  while (true) yield await setTimeout(delay, value, options);
}

export const scheduler = {
  wait: (delay: number, options?: { signal?: AbortSignal }) => setTimeout(delay, undefined, options),
  yield: () => setImmediate(),
};

export default { scheduler, setImmediate, setInterval, setTimeout };
