// A chat room. Coracle holds the connections, and calls this app only when a client connects, sends a message or leaves.

import {
  encodeWebSocketEvents,
  GripInstruct,
  getWebSocketContextFromReq,
  HttpStreamFormat,
  isWsOverHttp,
  Publisher,
  WebSocketMessageFormat,
} from "@fanoutio/grip";
import { Hono } from "hono";

const ROOM = "room";

const app = new Hono<{ Bindings: { GRIP_URL: string } }>();

app.post("/chat", async (c) => {
  if (!isWsOverHttp(c.req.raw)) return c.text("Connect with a WebSocket\n", 400);
  const socket = await getWebSocketContextFromReq(c.req.raw);

  if (socket.isOpening()) {
    socket.accept();
    socket.subscribe(ROOM);
    // A page cannot see pings. These empty messages let it notice that its server has vanished.
    socket.sendControl(JSON.stringify({ type: "keep-alive", content: "", timeout: 5 }));
    socket.meta.name = encodeURIComponent(c.req.query("name") ?? "anonymous");
  }

  const text = receive(socket);
  if (text) {
    const message = JSON.stringify({ name: decodeURIComponent(socket.meta.name), text });
    const formats = [new WebSocketMessageFormat(message), new HttpStreamFormat(`data: ${message}\n\n`)];
    await new Publisher(c.env.GRIP_URL).publishFormats(ROOM, formats);
  }

  return new Response(encodeWebSocketEvents(socket.getOutgoingEvents()), { headers: socket.toHeaders() });
});

// The same messages as server-sent events.
app.get("/events", (c) => {
  const instruct = new GripInstruct(ROOM);
  instruct.setHoldStream();
  return c.body("", 200, instruct.toHeaders({ "Content-Type": "text/event-stream" }));
});

/** Returns the request's message, or `null` if the client has connected or left. */
function receive(socket: { canRecv(): boolean; recv(): string | null }): string | null {
  try {
    return socket.canRecv() ? socket.recv() : null;
  } catch {
    // The library throws if the client has disconnected without a close frame.
    return null;
  }
}

export default app;
