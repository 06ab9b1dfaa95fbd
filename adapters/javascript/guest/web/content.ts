// The content of a request or response. Streams are slow without a JIT, so one is created only if the app uses it.

import { type Bytes, concat, encodeUtf8, toBytes } from "./bytes.ts";

/** Content that arrives in chunks. */
export interface Source {
  /** Resolves to `undefined` at the end. */
  read(): Promise<Bytes | undefined>;
  cancel(reason?: unknown): void;
}

export type Content = string | Bytes | Blob | Source | ReadableStream;

/** The content behind each stream from `toStream`, or `null` once the stream has been read or cancelled. */
const origins = new WeakMap<ReadableStream, Content | null>();

export function isDisturbed(stream: ReadableStream): boolean {
  return origins.get(stream) === null;
}

/** Whether the content is in memory, and can therefore be read again. */
export function isBuffered(content: Content): content is string | Bytes | Blob {
  return typeof content === "string" || content instanceof Uint8Array || content instanceof Blob;
}

export function toStream(content: Content): ReadableStream {
  if (content instanceof ReadableStream) return content;

  let source: Source | undefined;
  const open = () => {
    origins.set(stream, null);
    source ??= toSource(content);
    return source;
  };
  let isCancelled = false;
  const stream: ReadableStream = new ReadableStream(
    {
      async pull(controller) {
        const chunk = await open().read();
        if (isCancelled) return;
        if (chunk) controller.enqueue(chunk);
        else controller.close();
      },
      cancel(reason) {
        isCancelled = true;
        open().cancel(reason);
      },
    },
    { highWaterMark: 0 },
  );
  origins.set(stream, content);
  return stream;
}

/**
 * Reverses `toStream` if the stream is untouched, and locks it. Middleware copies a response with
 * `new Response(response.body, response)`, which thus keeps its length and its speed.
 */
export function unwrap(content: Content): Content {
  const origin = content instanceof ReadableStream ? origins.get(content) : undefined;
  if (origin === undefined || origin === null) return content;

  (content as ReadableStream).getReader();
  origins.set(content as ReadableStream, null);
  return origin;
}

export function toSource(content: Content): Source {
  if (content instanceof ReadableStream) return streamSource(content);
  if (!isBuffered(content)) return content;

  let isRead = false;
  return {
    async read() {
      if (isRead) return undefined;
      isRead = true;
      const bytes = await readAll(content);
      return bytes.length > 0 ? bytes : undefined;
    },
    cancel() {},
  };
}

/** Returns the whole content, in a buffer that nothing else refers to. */
export async function readAll(content: Content): Promise<Bytes> {
  if (typeof content === "string") return encodeUtf8(content);
  if (content instanceof Uint8Array) return content.slice();
  if (content instanceof Blob) return new Uint8Array(await content.arrayBuffer());

  const source = toSource(content);
  const chunks: Bytes[] = [];
  for (let chunk = await source.read(); chunk; chunk = await source.read()) chunks.push(chunk);
  return concat(chunks);
}

function streamSource(stream: ReadableStream): Source {
  const reader = stream.getReader();
  return {
    async read() {
      const { done, value } = await reader.read();
      if (done) return undefined;
      return typeof value === "string" ? encodeUtf8(value) : toBytes(value);
    },
    cancel(reason) {
      // This rejects if the stream has already failed, which its reader has seen.
      reader.cancel(reason).catch(() => {});
    },
  };
}
