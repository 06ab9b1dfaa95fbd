// The handlers of `wasi:http` and of `coracle:http/buffered-handler`.

import { type IncomingRequest, OutgoingResponse, type OutputStream, ResponseOutparam } from "wasi:http/types@0.2.0";
import { type App, checkTriggers, currentApp, startApp } from "../app.ts";
import { backgroundWork, context, hasBackgroundWork } from "../context.ts";
import { closeDatabases } from "../d1.ts";
import { errorPayload } from "../host/bindings.ts";
import { beginCall, drive, endCall } from "../host/event-loop.ts";
import { clearTimersAfter, lastTimerId } from "../host/timers.ts";
import { takeContent } from "../web/body.ts";
import { concat, encodeUtf8 } from "../web/bytes.ts";
import type { Content } from "../web/content.ts";
import type { Headers } from "../web/headers.ts";
import { Request } from "../web/request.ts";
import { Response } from "../web/response.ts";
import { BodyWriter, toPayload } from "./body-writer.ts";
import { toFields, toLines } from "./fields.ts";
import { fromBuffered, fromIncoming, type HostRequest } from "./incoming-request.ts";

const HEALTH_PATH = "/.well-known/coracle/health";
/** A longer body is not worth copying behind its head. For a string, the unit is UTF-16 code units. */
const MAX_BUFFERED_LENGTH = 65536;

/** The handles through which a call can respond. */
interface Responder {
  output?: OutputStream;
  outparam?: ResponseOutparam;
}

/** The buffered handler keeps its handles between calls. */
const buffered: Responder = {};

export function handle(incoming: IncomingRequest, outparam: ResponseOutparam): Promise<void> {
  return serve(fromIncoming(incoming), { outparam });
}

export function handleBuffered(
  head: string,
  body: Uint8Array | undefined,
  output: OutputStream | undefined,
  outparam: ResponseOutparam | undefined,
): Promise<void> {
  if (output) buffered.output = output;
  if (outparam) buffered.outparam = outparam;
  return serve(fromBuffered(head, body), buffered);
}

async function serve(request: HostRequest, responder: Responder): Promise<void> {
  beginCall();

  let sendBody: () => boolean | Promise<boolean>;
  let earlierTimers = lastTimerId();
  try {
    const app = currentApp() ?? (await drive(startApp()));
    earlierTimers = lastTimerId();
    sendBody = sendHead(await drive(dispatch(app, request)), request.method, responder);
  } catch (error) {
    reportError(error);
    sendBody = sendHead(new Response("Internal Server Error\n", { status: 500 }), request.method, responder);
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
}

function dispatch(app: App, request: HostRequest): unknown {
  if (request.target === HEALTH_PATH) {
    checkTriggers(app);
    return new Response("ok\n");
  }
  return app.fetch ? app.fetch(new Request(request), app.env, context()) : new Response("Not Found\n", { status: 404 });
}

/** Sends the status and headers, and returns a function that sends the body. If this throws, nothing has been sent. */
function sendHead(response: unknown, method: string, responder: Responder): () => boolean | Promise<boolean> {
  if (!(response instanceof Response)) {
    throw new TypeError(`the fetch handler returned ${response === null ? null : typeof response}, not a Response`);
  }
  const { status, headers } = response;
  if (status === 0) throw new TypeError("the fetch handler returned Response.error()");

  const content = takeContent(response);
  const isHead = method === "HEAD";
  if (responder.output && !isHead && sendBuffered(responder.output, status, headers, content ?? "")) return () => true;

  const payload = content === null ? undefined : toPayload(content);
  const outgoing = new OutgoingResponse(toFields(headers, payload || isHead ? payload?.length : null));
  if (status !== 200) outgoing.setStatusCode(status);

  const writer = payload && !isHead ? new BodyWriter(outgoing.body()) : undefined;
  ResponseOutparam.set(responder.outparam as ResponseOutparam, { tag: "ok", val: outgoing });
  return () => {
    if (payload && writer) return writer.send(payload.data);
    if (payload && !(payload.data instanceof Uint8Array)) payload.data.cancel();
    return true;
  };
}

/** Sends a whole response with one call to the host. If this returns false, nothing has been sent. */
function sendBuffered(output: OutputStream, status: number, headers: Headers, body: Content): boolean {
  if (!(typeof body === "string" || body instanceof Uint8Array) || body.length > MAX_BUFFERED_LENGTH) return false;

  const lines = toLines(headers, null);
  const count = lines.length / 2;
  lines.push("");
  const head = `${status}\n${count}\n${lines.join("\n")}`;
  try {
    output.write(typeof body === "string" ? encodeUtf8(head + body) : concat([encodeUtf8(head), body]));
    return true;
  } catch (error) {
    // The host has rejected the response, and `wasi:http` reports the cause.
    errorPayload(error);
    return false;
  }
}
