// `node:tls`. unenv's `connect` would pretend to work.

import { notImplemented } from "unenv/_internal/utils";
import unenv from "unenv/node/tls";

export const connect = notImplemented("tls.connect");

export * from "unenv/node/tls";
export default { ...unenv, connect };
