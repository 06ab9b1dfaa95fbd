// `node:zlib`: the deflate and gzip formats, through pako.

import { Buffer } from "coracle:buffer";
import { Transform } from "node:stream";
import * as pako from "pako";

type Options = pako.DeflateOptions & { finishFlush?: pako.Z_FlushMode; maxOutputLength?: number; info?: boolean };
type Input = string | ArrayBuffer | ArrayBufferView;
type Callback = (error: unknown, result?: Buffer) => void;

// Offsets of `windowBits`, which select the container.
const ZLIB = 0;
const GZIP = 16;
const DETECT = 32;

export const constants = {
  ...Object.fromEntries(Object.entries(pako).filter(([name]) => name.startsWith("Z_"))),
  Z_NO_COMPRESSION: 0,
  Z_BEST_SPEED: 1,
  Z_BEST_COMPRESSION: 9,
  Z_DEFAULT_COMPRESSION: -1,
};

function toBytes(input: Input): Uint8Array {
  if (ArrayBuffer.isView(input)) return new Uint8Array(input.buffer, input.byteOffset, input.byteLength);
  return typeof input === "string" ? Buffer.from(input) : Buffer.from(input);
}

/** Returns the synchronous, callback and stream forms of a codec. */
function codec(Engine: typeof pako.Deflate | typeof pako.Inflate, container: number | "raw") {
  /** Returns a function that feeds the engine, and throws its errors. */
  function start(options: Options, onData: (chunk: Buffer) => void) {
    if (options.info) throw new Error("the option info of node:zlib is not available");
    const raw = container === "raw";
    const defined = Object.fromEntries(Object.entries(options).filter(([, value]) => value !== undefined));
    const create = () => {
      const engine = new Engine({ ...defined, raw, windowBits: (options.windowBits || 15) + (raw ? 0 : container) });
      engine.onData = (chunk) => onData(Buffer.from(chunk));
      return engine;
    };

    let engine = create();
    return (bytes: Uint8Array, isLast: boolean) => {
      if (bytes.length === 0 && !isLast) return;
      // pako ignores the next member of a gzip file if the previous one ended with its chunk.
      const isGzip = container === GZIP || container === DETECT;
      if (isGzip && engine instanceof pako.Inflate && engine.ended && bytes[0]) engine = create();

      engine.push(bytes, isLast ? (options.finishFlush ?? pako.Z_FINISH) : pako.Z_NO_FLUSH);
      if (!engine.err) return;
      const code = engine.err === pako.Z_BUF_ERROR ? "Z_BUF_ERROR" : "Z_DATA_ERROR";
      throw Object.assign(new Error(engine.msg), { code, errno: engine.err });
    };
  }

  function sync(input: Input, options?: Options): Buffer {
    const chunks: Buffer[] = [];
    let remaining = options?.maxOutputLength ?? Infinity;
    const feed = start(options ?? {}, (chunk) => {
      remaining -= chunk.length;
      if (remaining < 0) {
        throw Object.assign(new RangeError("the output exceeds maxOutputLength"), { code: "ERR_BUFFER_TOO_LARGE" });
      }
      chunks.push(chunk);
    });

    feed(toBytes(input), true);
    return Buffer.concat(chunks);
  }

  function withCallback(input: Input, ...rest: [Callback] | [Options, Callback]): void {
    const [options, callback] = rest.length === 1 ? [{}, rest[0]] : rest;
    new Promise<Buffer>((resolve) => resolve(sync(input, options))).then((result) => callback(null, result), callback);
  }

  function stream(options?: Options): Transform {
    const feed = start(options ?? {}, (chunk) => transform.push(chunk));
    const step = (bytes: Uint8Array, isLast: boolean, done: (error?: Error) => void) => {
      try {
        feed(bytes, isLast);
      } catch (error) {
        return done(error as Error);
      }
      done();
    };

    const transform: Transform = new Transform({
      transform: (chunk, _encoding, done) => step(chunk, false, done),
      flush: (done) => step(new Uint8Array(), true, done),
    });
    return transform;
  }

  return [sync, withCallback, stream] as const;
}

const [deflateSync, deflate, createDeflate] = codec(pako.Deflate, ZLIB);
const [deflateRawSync, deflateRaw, createDeflateRaw] = codec(pako.Deflate, "raw");
const [gzipSync, gzip, createGzip] = codec(pako.Deflate, GZIP);
const [inflateSync, inflate, createInflate] = codec(pako.Inflate, ZLIB);
const [inflateRawSync, inflateRaw, createInflateRaw] = codec(pako.Inflate, "raw");
const [gunzipSync, gunzip, createGunzip] = codec(pako.Inflate, GZIP);
const [unzipSync, unzip, createUnzip] = codec(pako.Inflate, DETECT);

export {
  createDeflate,
  createDeflateRaw,
  createGunzip,
  createGzip,
  createInflate,
  createInflateRaw,
  createUnzip,
  deflate,
  deflateRaw,
  deflateRawSync,
  deflateSync,
  gunzip,
  gunzipSync,
  gzip,
  gzipSync,
  inflate,
  inflateRaw,
  inflateRawSync,
  inflateSync,
  unzip,
  unzipSync,
};
export default {
  ...constants,
  ...{ createDeflate, createDeflateRaw, createGunzip, createGzip, createInflate, createInflateRaw, createUnzip },
  ...{ deflate, deflateRaw, gunzip, gzip, inflate, inflateRaw, unzip },
  ...{ deflateRawSync, deflateSync, gunzipSync, gzipSync, inflateRawSync, inflateSync, unzipSync },
  constants,
};
