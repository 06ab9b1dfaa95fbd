// Loads the app on an instance's first call, and finds its handlers.

import type { Settings } from "./app-layout.ts";
import type { ExecutionContext } from "./context.ts";
import { type Env, installEnv } from "./env.ts";
import { readFile } from "./host/files.ts";
import { loadApp, readSettings } from "./loader.ts";
import { captureListeners } from "./service-worker.ts";

export type Handler = (event: object, env: Env, context: ExecutionContext) => unknown;
export type Handlers = Partial<Record<"fetch" | TriggerHandler, Handler>>;
export type TriggerHandler = keyof typeof HANDLER_USES;

export interface App extends Handlers {
  env: Env;
  settings: Settings;
}

const HANDLER_USES = { scheduled: "has a cron trigger", message: "has a message trigger", task: "runs a task" };

let app: App | undefined;

export function currentApp(): App | undefined {
  return app;
}

/** After a failure, the next call loads the app again: its top-level code may depend on another service. */
export async function startApp(): Promise<App> {
  const settings = readSettings(readFile);
  const env = installEnv(settings.bindings);
  const listeners = captureListeners(env);
  const exported = (await loadApp(readFile)).default;

  const handlers = {
    fetch: findHandler(exported, "fetch") ?? listeners.fetch,
    scheduled: findHandler(exported, "scheduled") ?? listeners.scheduled,
    message: findHandler(exported, "message"),
    task: findHandler(exported, "task"),
  };
  if (!handlers.fetch && !handlers.scheduled && !handlers.message) {
    throw new Error("the app has no handler: add `export default { fetch(request, env, ctx) { ... } }`");
  }
  app = { ...handlers, env, settings };
  return app;
}

/** Throws if a configured trigger has no handler. */
export function checkTriggers(app: App): void {
  if (app.settings.crons.length > 0) requireHandler(app, "scheduled");
  if (app.settings.hasMessages) requireHandler(app, "message");
}

export function requireHandler(app: App, name: TriggerHandler): Handler {
  const handler = app[name];
  if (handler) return handler;
  throw new Error(`the app ${HANDLER_USES[name]}, but its default export has no ${name}() handler`);
}

function findHandler(exported: unknown, name: keyof Handlers): Handler | undefined {
  // A `WorkerEntrypoint` class gets an instance per event.
  if (typeof exported === "function" && typeof exported.prototype?.[name] === "function") {
    return (event, env, context) => Reflect.construct(exported, [context, env])[name](event, env, context);
  }

  const method = (exported as Handlers | undefined)?.[name];
  return typeof method === "function" ? method.bind(exported) : undefined;
}
