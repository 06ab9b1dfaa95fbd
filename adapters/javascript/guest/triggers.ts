// The message, cron and task handlers.

import { getArguments } from "wasi:cli/environment@0.2.0";
import { exitWithCode } from "wasi:cli/exit@0.2.12";
import { type App, currentApp, requireHandler, startApp, type TriggerHandler } from "./app.ts";
import { backgroundWork, context } from "./context.ts";
import { closeDatabases } from "./d1.ts";
import { beginCall, drive, endCall } from "./host/event-loop.ts";
import { formatError } from "./loader.ts";

export async function handleMessage({ subject, body }: { subject: string; body: Uint8Array }): Promise<void> {
  const { failure } = await run("message", () => ({ topic: subject, payload: new Uint8Array(body) }));
  if (failure !== undefined) throw { payload: failure };
}

export async function handleCronEvent({ timestamp }: { timestamp: bigint }): Promise<void> {
  const scheduledTime = Number(timestamp) * 1000;
  const { failure } = await run("scheduled", ({ env, settings }) => {
    const expression = String(env.CORACLE_CRON_EXPRESSION ?? "");
    return {
      cron: settings.cronLabels[expression] ?? expression,
      scheduledTime,
      // A failed tick is never repeated.
      noRetry() {},
    };
  });
  if (failure !== undefined) throw { payload: { tag: "other", val: failure } };
}

/** The handler can return an exit code. */
export async function runTask(): Promise<void> {
  const { result, failure } = await run("task", () => ({ args: getArguments() }));
  if (failure !== undefined) exitWithCode(1);
  else if (typeof result === "number") exitWithCode(result & 0xff);
}

/** Returns the first failure. One in `waitUntil` counts too, or the message would be acknowledged and lost. */
async function run(name: TriggerHandler, createEvent: (app: App) => object) {
  let result: unknown;
  let failure: string | undefined;
  const onError = (error: unknown) => {
    reportError(error);
    failure ??= formatError(error).toWellFormed();
  };

  beginCall();
  try {
    const app = currentApp() ?? (await drive(startApp()));
    result = await drive(requireHandler(app, name)(createEvent(app), app.env, context()));
  } catch (error) {
    onError(error);
  }
  await backgroundWork(onError);

  closeDatabases();
  endCall();
  return { result, failure };
}
