// The component's exports. This module runs when the engine is built; the app is loaded on an instance's first call.

import "./web/globals.ts";
import { handle, handleBuffered } from "./http/server.ts";
import { handleCronEvent, handleMessage, runTask } from "./triggers.ts";

export const incomingHandler = { handle };
export const bufferedHandler = { handle: handleBuffered };
export const handler = { handleMessage };
export const run = { run: runTask };
export { handleCronEvent };
