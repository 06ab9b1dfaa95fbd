"""A chat room. Coracle holds the WebSockets, and calls this app only when a client connects, sends or leaves."""

import json
import os

from flask import Flask, Response, request
from gripcontrol import (
    GripPubControl,
    WebSocketContext,
    WebSocketEvent,
    WebSocketMessageFormat,
    decode_websocket_events,
    encode_websocket_events,
    parse_grip_uri,
)
from pubcontrol import Item

ROOM = "room"
EVENTS = "application/websocket-events"

app = Flask(__name__)
publisher = GripPubControl(parse_grip_uri(os.environ["GRIP_URL"]))


@app.post("/chat")
def chat() -> Response:
    if request.mimetype != EVENTS:
        return Response("Connect with a WebSocket\n", 400, mimetype="text/plain")

    socket = WebSocketContext(request.headers["Connection-Id"], {}, decode_websocket_events(request.get_data()))
    if socket.is_opening():
        socket.out_events.append(WebSocketEvent("OPEN"))
        socket.subscribe(ROOM)

    for event in socket.in_events:
        if event.type == "TEXT":
            message = json.dumps({"name": request.args.get("name", "anonymous"), "text": event.content.decode()})
            # Without `blocking`, the library would need a thread.
            publisher.publish(ROOM, Item(WebSocketMessageFormat(message)), blocking=True)

    events = encode_websocket_events(socket.out_events)
    return Response(events, content_type=EVENTS, headers={"Sec-WebSocket-Extensions": "grip"})
