// `node:dgram`. unenv's `createSocket` would pretend to work.

import { notImplemented } from "unenv/_internal/utils";
import unenv from "unenv/node/dgram";

export const createSocket = notImplemented("dgram.createSocket");

export * from "unenv/node/dgram";
export default { ...unenv, createSocket };
