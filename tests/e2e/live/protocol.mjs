// The cases of RFC 6455 that the `ws` client can provoke, against an echo server at the URL in the first argument.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createRequire } from "node:module";
import { test } from "node:test";

const WebSocket = createRequire(new URL("../../../adapters/javascript/", import.meta.url))("ws");
const MESSAGE_BYTES_MAX = 1 << 20;
const [CONTINUATION, TEXT, BINARY, CLOSE, PING] = [0, 1, 2, 8, 9];

async function open() {
  const socket = new WebSocket(process.argv[2]);
  await once(socket, "open");
  return socket;
}

/** Returns a frame that the client's own checks would not let it send. */
function frame(opcode, data, options = {}) {
  return Buffer.concat(WebSocket.Sender.frame(Buffer.from(data), { fin: true, mask: true, opcode, ...options }));
}

async function echo(socket) {
  const [data, isBinary] = await once(socket, "message");
  return isBinary ? data : data.toString();
}

test("messages at the boundaries of the length encodings return unchanged", async () => {
  const socket = await open();
  for (const length of [0, 1, 125, 126, 127, 65535, 65536, MESSAGE_BYTES_MAX]) {
    for (const message of ["x".repeat(length), Buffer.alloc(length, 0xfe)]) {
      socket.send(message);
      assert.deepEqual(await echo(socket), message);
    }
  }
  socket.close();
});

test("fragments are joined, around a ping and inside a character", async () => {
  const socket = await open();
  const bytes = Buffer.from("a€b");
  socket.send(bytes.subarray(0, 2), { fin: false, binary: false });
  socket.ping("between");
  assert.equal((await once(socket, "pong"))[0].toString(), "between");
  socket.send("", { fin: false });
  socket.send(bytes.subarray(2), { fin: true });
  assert.equal(await echo(socket), "a€b");
  socket.close();
});

test("a frame can arrive byte by byte", async () => {
  const socket = await open();
  const reply = echo(socket);
  for (const byte of frame(TEXT, "slowly")) await new Promise((sent) => socket._socket.write(Buffer.of(byte), sent));
  assert.equal(await reply, "slowly");
  socket.close();
});

for (const code of [1000, 1001, 1011, 3000, 4999]) {
  test(`close code ${code} is returned`, async () => {
    const socket = await open();
    socket.close(code, "bye");
    assert.equal((await once(socket, "close"))[0], code);
  });
}

const half = Buffer.alloc(MESSAGE_BYTES_MAX / 2 + 1);
const closeWith = (code, ...reason) => frame(CLOSE, [code >> 8, code & 0xff, ...reason]);
for (const [name, code, ...frames] of [
  ["invalid UTF-8", 1007, frame(TEXT, [0xc0, 0x80])],
  ["a surrogate", 1007, frame(TEXT, [0xed, 0xa0, 0x80])],
  ["a text that ends inside a character", 1007, frame(TEXT, "a", { fin: false }), frame(CONTINUATION, [0xe2, 0x82])],
  ["invalid UTF-8 in a close reason", 1007, closeWith(1000, 0xff)],
  ["an oversized frame", 1009, frame(BINARY, Buffer.alloc(MESSAGE_BYTES_MAX + 1))],
  ["oversized fragments", 1009, frame(BINARY, half, { fin: false }), frame(CONTINUATION, half)],
  ["a length of 2^63 - 1", 1009, Buffer.from("82ff7fffffffffffffff00000000", "hex")],
  ["a frame without a mask", 1002, frame(TEXT, "a", { mask: false })],
  ["a reserved bit", 1002, frame(TEXT, "a", { rsv1: true })],
  ["a reserved opcode", 1002, frame(3, "a")],
  ["a continuation without a start", 1002, frame(CONTINUATION, "a")],
  ["a message inside another", 1002, frame(TEXT, "a", { fin: false }), frame(TEXT, "b")],
  ["a fragmented ping", 1002, frame(PING, "a", { fin: false })],
  ["a long ping", 1002, frame(PING, Buffer.alloc(126))],
  ["a close code of one byte", 1002, frame(CLOSE, [3])],
  ...[0, 999, 1005, 1006, 1016, 2999, 5000].map((invalid) => [`close code ${invalid}`, 1002, closeWith(invalid)]),
]) {
  test(`${name} is answered with ${code}`, async () => {
    const socket = await open();
    socket.on("message", () => assert.fail("the message was delivered"));
    socket._socket.write(Buffer.concat(frames));
    assert.equal((await once(socket, "close"))[0], code);
  });
}
