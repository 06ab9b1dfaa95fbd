// The peer of `bench live`: a `ws` server on the address in its argument, which sends each published message to all its clients.

import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { WebSocketServer } from "ws";

interface Publish {
  items: { formats: { "ws-message": { content: string } } }[];
}

const server = createServer(async (request, response) => {
  const { items } = request.method === "POST" ? ((await json(request)) as Publish) : { items: [] };
  for (const item of items) {
    // Encoded once for all clients.
    const message = Buffer.from(item.formats["ws-message"].content);
    for (const client of sockets.clients) client.send(message, { binary: false });
  }
  response.end();
});
const sockets = new WebSocketServer({ server });

const { hostname, port } = new URL(`http://${process.argv[2]}`);
server.listen(Number(port), hostname);
