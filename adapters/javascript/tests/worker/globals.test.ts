import { differs, equal, fails, test } from "./harness.ts";

/** The globals of WinterTC's minimum common API, apart from WebAssembly. */
const CLASSES =
  `AbortController AbortSignal Blob ByteLengthQueuingStrategy CompressionStream CountQueuingStrategy Crypto
  CryptoKey CustomEvent DecompressionStream DOMException ErrorEvent Event EventTarget File FormData Headers MessageChannel
  MessageEvent MessagePort Performance ReadableByteStreamController ReadableStream ReadableStreamBYOBReader
  ReadableStreamBYOBRequest ReadableStreamDefaultController ReadableStreamDefaultReader Request Response SubtleCrypto
  TextDecoder TextDecoderStream TextEncoder TextEncoderStream TransformStream TransformStreamDefaultController URL
  URLPattern URLSearchParams WritableStream WritableStreamDefaultController WritableStreamDefaultWriter`.split(/\s+/);
const OTHERS =
  `atob btoa clearInterval clearTimeout console crypto fetch navigator performance queueMicrotask reportError
  self setInterval setTimeout structuredClone`.split(/\s+/);

test("the globals of the minimum common API exist", () => {
  const missing = [...CLASSES, ...OTHERS].filter((name) => !(name in globalThis));
  equal(missing, []);

  const reason = "the engine does not report unhandled rejections";
  equal("PromiseRejectionEvent" in globalThis, differs({ reason, coracle: false, workerd: true }));
});

test("WebAssembly exists, and compiles nothing", async () => {
  const emptyModule = new Uint8Array([0, 97, 115, 109, 1, 0, 0, 0]);

  await fails(() => WebAssembly.compile(emptyModule), /WebAssembly.compile/);
  await fails(() => new WebAssembly.Module(emptyModule), /WebAssembly.Module/);
});

test("each class has its string tag", () => {
  const untagged = CLASSES.filter((name) => Reflect.get(globalThis, name).prototype[Symbol.toStringTag] !== name);
  equal(untagged, []);
});

test("the stream classes are those of the instances", () => {
  equal(new WritableStream().getWriter() instanceof WritableStreamDefaultWriter, true);
  new TransformStream({ start: (controller) => equal(controller instanceof TransformStreamDefaultController, true) });
});

test("events have their members", () => {
  const error = new ErrorEvent("error", { message: "failed", lineno: 2, error: 1 });

  equal([error.type, error.message, error.lineno, error.colno, error.error], ["error", "failed", 2, 0, 1]);
  equal([new CustomEvent("a").type, new CustomEvent("a", { detail: 0 }).detail], ["a", 0]);
  equal(new MessageEvent("message", { data: 1 }).data, 1);
});

test("a channel delivers copies in order, once its port has a handler", async () => {
  const { port1, port2 } = new MessageChannel();
  const message = { count: 1 };
  port1.postMessage(message);
  message.count = 2;
  port1.postMessage(message);

  const received: unknown[] = [];
  await new Promise<void>((resolve) => {
    port2.onmessage = ({ data }) => received.push(data) === 3 && resolve();
    received.push("listening");
  });
  equal(received, ["listening", { count: 1 }, { count: 2 }]);
  await fails(() => port1.postMessage(() => {}), "DataCloneError");
});
