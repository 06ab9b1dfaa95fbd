// Apps in the service worker format, which call `addEventListener("fetch")` or `addEventListener("scheduled")`.

import type { Handlers } from "./app.ts";
import type { Env } from "./env.ts";

type Listener = ((event: object) => unknown) | { handleEvent(event: object): unknown };

const addEngineListener = globalThis.addEventListener;

/** Replaces `addEventListener`, and exposes `env` as globals. The result gains a handler when the app adds a listener. */
export function captureListeners(env: Env): Handlers {
  const listeners = { fetch: [] as Listener[], scheduled: [] as Listener[] };
  const handlers: Handlers = {};

  const all: Required<Omit<Handlers, "message" | "task">> = {
    fetch(request, _env, context) {
      let response: unknown;
      const respondWith = (value: unknown) => {
        response = value;
      };
      for (const listener of listeners.fetch) {
        notify(listener, { type: "fetch", request, respondWith, ...context });
        if (response !== undefined) return response;
      }
      throw new Error("no fetch listener called event.respondWith()");
    },
    scheduled(controller, _env, context) {
      const event = { type: "scheduled", ...controller, ...context };
      return Promise.all(listeners.scheduled.map((listener) => notify(listener, event)));
    },
  };

  const addEventListener = (type: string, listener: Listener, options?: AddEventListenerOptions) => {
    if (type !== "fetch" && type !== "scheduled") return addEngineListener(type, listener as EventListener, options);
    listeners[type].push(listener);
    handlers[type] = all[type];
  };
  Object.assign(globalThis, { addEventListener });

  // Such an app may read its variables before it adds a listener, so the format is not yet known.
  for (const [name, value] of Object.entries(env)) {
    if (!(name in globalThis)) Object.defineProperty(globalThis, name, { value, writable: true, configurable: true });
  }
  return handlers;
}

function notify(listener: Listener, event: object): unknown {
  return typeof listener === "function" ? listener(event) : listener.handleEvent(event);
}
