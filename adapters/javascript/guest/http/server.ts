// The `wasi:http` handler.

import { type IncomingRequest, OutgoingResponse, ResponseOutparam } from "wasi:http/types@0.2.0";
import { type App, checkTriggers, currentApp, startApp } from "../app.ts";
import { backgroundWork, context, hasBackgroundWork } from "../context.ts";
import { closeDatabases } from "../d1.ts";
import { beginCall, drive, endCall } from "../host/event-loop.ts";
import { clearTimersAfter, lastTimerId } from "../host/timers.ts";
import { takeContent } from "../web/body.ts";
import { Request } from "../web/request.ts";
import { Response } from "../web/response.ts";
import { BodyWriter, toPayload } from "./body-writer.ts";
import { toFields } from "./fields.ts";
import { HostRequest } from "./incoming-request.ts";

const HEALTH_PATH = "/.well-known/coracle/health";

export async function handle(incoming: IncomingRequest, outparam: ResponseOutparam): Promise<void> {
  beginCall();
  const request = new HostRequest(incoming);

  let sendBody: () => boolean | Promise<boolean>;
  let earlierTimers = lastTimerId();
  try {
    const app = currentApp() ?? (await drive(startApp()));
    earlierTimers = lastTimerId();
    sendBody = sendHead(await drive(dispatch(app, request)), request.method, outparam);
  } catch (error) {
    reportError(error);
    sendBody = sendHead(new Response("Internal Server Error\n", { status: 500 }), request.method, outparam);
  }

  let isDelivered = false;
  try {
    const result = sendBody();
    isDelivered = typeof result === "boolean" ? result : await drive(result);
  } catch (error) {
    reportError(error);
  }

  if (!isDelivered) {
    // The stream's `cancel` and the signal's listeners may call `waitUntil`.
    await drive(request.abort());
  }
  if (hasBackgroundWork()) await backgroundWork(reportError);
  // The producer of an abandoned stream may loop for ever, and would resume in each later request.
  if (!isDelivered) clearTimersAfter(earlierTimers);

  closeDatabases();
  endCall();
  request.close();
}

function dispatch(app: App, request: HostRequest): unknown {
  if (request.target === HEALTH_PATH) {
    checkTriggers(app);
    return new Response("ok\n");
  }
  return app.fetch ? app.fetch(new Request(request), app.env, context()) : new Response("Not Found\n", { status: 404 });
}

/** Sends the status and headers, and returns a function that sends the body. If this throws, nothing has been sent. */
function sendHead(response: unknown, method: string, outparam: ResponseOutparam): () => boolean | Promise<boolean> {
  if (!(response instanceof Response)) {
    throw new TypeError(`the fetch handler returned ${response === null ? null : typeof response}, not a Response`);
  }
  const { status, headers } = response;
  if (status === 0) throw new TypeError("the fetch handler returned Response.error()");

  const content = takeContent(response);
  const payload = content === null ? undefined : toPayload(content);
  const isHead = method === "HEAD";
  const outgoing = new OutgoingResponse(toFields(headers, payload || isHead ? payload?.length : null));
  if (status !== 200) outgoing.setStatusCode(status);

  const writer = payload && !isHead ? new BodyWriter(outgoing.body()) : undefined;
  ResponseOutparam.set(outparam, { tag: "ok", val: outgoing });
  return () => {
    if (payload && writer) return writer.send(payload.data);
    if (payload && !(payload.data instanceof Uint8Array)) payload.data.cancel();
    return true;
  };
}
