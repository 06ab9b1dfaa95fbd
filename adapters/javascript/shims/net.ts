// `node:net`. unenv's socket would pretend to connect.

import { notImplemented } from "unenv/_internal/utils";
import unenv from "unenv/node/net";

export class Socket extends unenv.Socket {
  override connect(): never {
    return notImplemented<() => never>("net.Socket.connect")();
  }
}

export * from "unenv/node/net";
export default { ...unenv, Socket };
