// The `signal` option of `pipeTo` and `pipeThrough`, which the engine rejects.

const engine = { pipeTo: ReadableStream.prototype.pipeTo, pipeThrough: ReadableStream.prototype.pipeThrough };

export const pipeMethods = {
  pipeTo(this: ReadableStream, destination: WritableStream, options?: StreamPipeOptions): Promise<void> {
    if (!options?.signal) return engine.pipeTo.call(this, destination, options);
    return pipeUntilAborted(this, destination, options.signal, options);
  },

  pipeThrough(this: ReadableStream, pair: ReadableWritablePair, options?: StreamPipeOptions): ReadableStream {
    if (!options?.signal) return engine.pipeThrough.call(this, pair, options);
    if (this.locked || pair.writable.locked) throw new TypeError("failed to pipe: a stream is locked");

    // The reader of the result sees any error.
    pipeUntilAborted(this, pair.writable, options.signal, options).catch(() => {});
    return pair.readable;
  },
};

/** Pipes through a relay that fails on abort, upon which the engine finishes its writes and aborts the destination. */
async function pipeUntilAborted(
  source: ReadableStream,
  destination: WritableStream,
  signal: AbortSignal,
  options: StreamPipeOptions,
): Promise<void> {
  const reader = source.getReader();
  let controller: ReadableStreamDefaultController;
  const relay = new ReadableStream(
    {
      start(relayController) {
        controller = relayController;
      },
      async pull() {
        const { done, value } = await reader.read();
        if (done) controller.close();
        else controller.enqueue(value);
      },
      cancel: (reason) => reader.cancel(reason),
    },
    { highWaterMark: 0 },
  );
  // The source can fail while the destination applies backpressure, and nothing reads.
  reader.closed.catch((error) => controller.error(error));

  let cancelled: Promise<void> | undefined;
  const abort = () => {
    controller.error(signal.reason);
    if (!options.preventCancel) cancelled = reader.cancel(signal.reason);
    reader.releaseLock();
  };
  if (signal.aborted) abort();
  else signal.addEventListener("abort", abort);

  try {
    await engine.pipeTo.call(relay, destination, { ...options, signal: undefined });
  } finally {
    signal.removeEventListener("abort", abort);
    reader.releaseLock();
    await cancelled;
  }
}
