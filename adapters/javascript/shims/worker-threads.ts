// `node:worker_threads`. unenv's `Worker` would pretend to work.

import { notImplementedClass } from "unenv/_internal/utils";
import unenv from "unenv/node/worker_threads";

export const Worker = notImplementedClass("worker_threads.Worker");

export * from "unenv/node/worker_threads";
export default { ...unenv, Worker };
