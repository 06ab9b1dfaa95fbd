// Completes and replaces the engine's globals.

import "unorm"; // Adds `String.prototype.normalize`.
import { URLPattern } from "urlpattern-polyfill/urlpattern";
import { waitUntil } from "../context.ts";
import { installSubtleCrypto } from "../crypto/subtle.ts";
import { clearTimeout, setInterval, setTimeout } from "../host/timers.ts";
import { fetch } from "../http/fetch.ts";
import { installStackFormat } from "../loader.ts";
import { caches } from "./caches.ts";
import { installConsole, reportError } from "./console.ts";
import { toStream } from "./content.ts";
import { Headers } from "./headers.ts";
import { installLocale } from "./locale.ts";
import { Request } from "./request.ts";
import { Response } from "./response.ts";
import { abortSignalMethods, abortSignalStatics, urlStatics } from "./small-apis.ts";
import { streamFrom, streamValues, TextDecoderStream, TextEncoderStream } from "./streams.ts";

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

define(AbortSignal.prototype, abortSignalMethods);
define(URL, urlStatics);
define(ReadableStream, { from: streamFrom });
define(ReadableStream.prototype, { values: streamValues, [Symbol.asyncIterator]: streamValues });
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
  [Symbol.for("coracle.waitUntil")]: waitUntil,
});

// Libraries take `location` for a sign of a browser, and the engine sets it only in its own `fetch` event.
Reflect.deleteProperty(globalThis, "location");

// The engine's is on the monotonic clock, not the wall clock.
let timeOrigin: number | undefined;
Object.defineProperty(performance, "timeOrigin", { get: () => (timeOrigin ??= Date.now() - performance.now()) });

installConsole();
installStackFormat();
installLocale();
installSubtleCrypto();

/** Unlike `Object.assign`, this replaces read-only properties and adds no enumerable ones. */
function define(target: object, properties: Record<PropertyKey, unknown>): void {
  for (const key of Reflect.ownKeys(properties)) {
    Object.defineProperty(target, key, { value: properties[key], writable: true, configurable: true });
  }
}
