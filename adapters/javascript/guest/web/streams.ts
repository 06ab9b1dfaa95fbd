// The parts of the Streams and Encoding standards that the engine lacks.

export function streamFrom<T>(iterable: AsyncIterable<T> | Iterable<T>): ReadableStream<T> {
  const iterator = Symbol.asyncIterator in iterable ? iterable[Symbol.asyncIterator]() : iterable[Symbol.iterator]();
  return new ReadableStream<T>(
    {
      async pull(controller) {
        const { done, value } = await iterator.next();
        if (done) controller.close();
        else controller.enqueue(await value);
      },
      async cancel(reason) {
        await iterator.return?.(reason);
      },
    },
    { highWaterMark: 0 },
  );
}

export async function* streamValues<T>(this: ReadableStream<T>, options?: { preventCancel?: boolean }) {
  const reader = this.getReader();
  try {
    for (let result = await reader.read(); !result.done; result = await reader.read()) yield result.value;
  } finally {
    const cancelled = options?.preventCancel ? undefined : reader.cancel();
    reader.releaseLock();
    await cancelled;
  }
}

export class TextDecoderStream {
  readonly encoding: string;
  readonly readable: ReadableStream<string>;
  readonly writable: WritableStream<BufferSource>;

  constructor(label?: string, options?: TextDecoderOptions) {
    const decoder = new TextDecoder(label, options);
    const { readable, writable } = new TransformStream<BufferSource, string>({
      transform(chunk, controller) {
        const text = decoder.decode(chunk, { stream: true });
        if (text) controller.enqueue(text);
      },
      flush(controller) {
        const text = decoder.decode();
        if (text) controller.enqueue(text);
      },
    });
    this.encoding = decoder.encoding;
    this.readable = readable;
    this.writable = writable;
  }
}

export class TextEncoderStream {
  readonly encoding = "utf-8";
  readonly readable: ReadableStream<Uint8Array>;
  readonly writable: WritableStream<string>;

  constructor() {
    const encoder = new TextEncoder();
    // A chunk may end in the first half of a surrogate pair.
    let pending = "";
    const { readable, writable } = new TransformStream<string, Uint8Array>({
      transform(chunk, controller) {
        const text = pending + chunk;
        pending = /[\ud800-\udbff]/.test(text.slice(-1)) ? text.slice(-1) : "";
        if (text.length > pending.length) controller.enqueue(encoder.encode(pending ? text.slice(0, -1) : text));
      },
      flush(controller) {
        if (pending) controller.enqueue(encoder.encode(pending));
      },
    });
    this.readable = readable;
    this.writable = writable;
  }
}

/** Returns the classes that the engine has, but not as globals. */
export function hiddenStreamClasses(): Record<string, unknown> {
  const instances: object[] = [];
  const start = (controller: object) => void instances.push(controller);
  instances.push(new WritableStream({ start }).getWriter());
  new TransformStream({ start });
  return Object.fromEntries(instances.map(({ constructor: Class }) => [Class.name, Class]));
}
