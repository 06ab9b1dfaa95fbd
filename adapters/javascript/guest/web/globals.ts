// Completes and replaces the engine's globals.

import "unorm"; // Adds `String.prototype.normalize`.
import { URLPattern } from "urlpattern-polyfill/urlpattern";
import { waitUntil } from "../context.ts";
import { passwordHashes } from "../crypto/host.ts";
import { keyOperations } from "../crypto/key-operations.ts";
import { installSubtleCrypto } from "../crypto/subtle.ts";
import { clearTimeout, setInterval, setTimeout } from "../host/timers.ts";
import { fetch } from "../http/fetch.ts";
import { installIntl } from "../intl/install.ts";
import { installStackFormat } from "../loader.ts";
import { caches } from "./caches.ts";
import { installConsole, reportError } from "./console.ts";
import { toStream } from "./content.ts";
import { CustomEvent, ErrorEvent, MessageEvent } from "./events.ts";
import { Headers } from "./headers.ts";
import { MessageChannel, MessagePort } from "./message-channel.ts";
import { pipeMethods } from "./pipe.ts";
import { Request } from "./request.ts";
import { Response } from "./response.ts";
import { abortSignalMethods, abortSignalStatics, urlStatics } from "./small-apis.ts";
import { hiddenStreamClasses, streamFrom, streamValues, TextDecoderStream, TextEncoderStream } from "./streams.ts";
import { WebAssembly, WebSocket } from "./unavailable.ts";

const queueEngineMicrotask = globalThis.queueMicrotask;

// The engine's Fetch API is made for one request per instance: it keeps its host handles, and cannot abort or clone.
define(globalThis, { fetch, Headers, Request, Response });

// Everything that waits has to do so in the adapter's event loop.
define(globalThis, { setTimeout, setInterval, clearTimeout, clearInterval: clearTimeout });
define(AbortSignal, abortSignalStatics);
define(Blob.prototype, {
  stream(this: Blob) {
    return toStream(this);
  },
});

define(globalThis, { WebAssembly, WebSocket });
define(AbortSignal.prototype, abortSignalMethods);
define(URL, urlStatics);
define(ReadableStream, { from: streamFrom });
define(ReadableStream.prototype, { values: streamValues, [Symbol.asyncIterator]: streamValues, ...pipeMethods });
define(globalThis, { CustomEvent, ErrorEvent, MessageEvent, MessageChannel, MessagePort, ...hiddenStreamClasses() });
define(globalThis, {
  caches,
  // Libraries select their code for Workers' API by this prefix. Hono's `env()` is empty without it.
  navigator: { userAgent: "Cloudflare-Workers (compatible; Coracle)" },
  queueMicrotask(callback: () => void) {
    queueEngineMicrotask(() => {
      try {
        callback();
      } catch (error) {
        reportError(error);
      }
    });
  },
  reportError,
  TextDecoderStream,
  TextEncoderStream,
  URLPattern,
  [Symbol.for("coracle.keyOperations")]: keyOperations,
  [Symbol.for("coracle.passwordHashes")]: passwordHashes,
  [Symbol.for("coracle.waitUntil")]: waitUntil,
});

// Libraries recognise these classes by `Object.prototype.toString`.
for (const name of Object.getOwnPropertyNames(globalThis)) {
  if (!/^(?:Abort|FormData|Message|Performance|URL|\w*Stream|Event|CustomEvent|ErrorEvent)/.test(name)) continue;
  define(Reflect.get(globalThis, name).prototype, { [Symbol.toStringTag]: name });
}

// Libraries take `location` for a sign of a browser, and the engine sets it only in its own `fetch` event.
Reflect.deleteProperty(globalThis, "location");

// The engine's is on the monotonic clock, not the wall clock.
let timeOrigin: number | undefined;
Object.defineProperty(performance, "timeOrigin", { get: () => (timeOrigin ??= Date.now() - performance.now()) });

installConsole();
installStackFormat();
installIntl();
installSubtleCrypto();

/** Unlike `Object.assign`, this replaces read-only properties and adds no enumerable ones. */
function define(target: object, properties: Record<PropertyKey, unknown>): void {
  for (const key of Reflect.ownKeys(properties)) {
    Object.defineProperty(target, key, { value: properties[key], writable: true, configurable: true });
  }
}
